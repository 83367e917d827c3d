"""Removes gosgd's frames from a script's traceback, so that it looks as it would under torchrun."""

import itertools
import re
import traceback
from collections.abc import Iterator, Sequence
from traceback import FrameSummary

from gosgd.configs.user_code_location import CodeOrigin, code_origin

_FORWARDING_FUNCTIONS = ("__torch_function__", "__torch_dispatch__")
_FORWARDING_CALL_REGEX = re.compile(r"\b(original|run_path|run_module)\(")
_DYNAMO_WRAPPER_FILES = ("/torch/_compile.py", "/torch/_dynamo/eval_frame.py")


def format_user_frames(error: BaseException) -> str:
    """Format a traceback with only user frames, for errors that gosgd raises deliberately."""
    frames = [
        frame
        for frame in _strip_launcher_frames(traceback.extract_tb(error.__traceback__))
        if _origin(frame) is CodeOrigin.USER
    ]
    return "".join(["Traceback (most recent call last):\n", *traceback.format_list(frames)]) if frames else ""


def format_user_traceback(error: BaseException) -> str:
    """Format a traceback with gosgd's internal frames hidden, unless gosgd itself raised the exception."""
    top_exception = traceback.TracebackException.from_exception(error)
    is_gosgd_bug = _is_raised_by_gosgd(top_exception.stack)
    for exception in _exception_chain(top_exception):
        frames = _strip_launcher_frames(exception.stack)
        exception.stack = traceback.StackSummary.from_list(
            (frames or exception.stack) if is_gosgd_bug else _strip_gosgd_frames(frames)
        )
    return "".join(top_exception.format())


def _origin(frame: FrameSummary) -> CodeOrigin:
    return code_origin(frame.filename)


def _strip_launcher_frames(stack: Sequence[FrameSummary]) -> list[FrameSummary]:
    return list(itertools.dropwhile(lambda frame: _origin(frame) in (CodeOrigin.GOSGD, CodeOrigin.PYTHON), stack))


def _strip_gosgd_frames(stack: Sequence[FrameSummary]) -> list[FrameSummary]:
    """Drop gosgd's frames and the `torch.compiler.disable` wrapper frames around them."""
    kept_frames: list[FrameSummary] = []
    for frame in stack:
        if _origin(frame) is not CodeOrigin.GOSGD:
            kept_frames.append(frame)
            continue
        while kept_frames and kept_frames[-1].filename.endswith(_DYNAMO_WRAPPER_FILES):
            kept_frames.pop()
    return kept_frames


def _is_raised_by_gosgd(stack: traceback.StackSummary) -> bool:
    """Return whether gosgd's own code raised the error, rather than a C function to which gosgd forwarded a call."""
    frames = [frame for frame in stack if _origin(frame) is not CodeOrigin.PYTHON]
    if not frames or _origin(frames[-1]) is not CodeOrigin.GOSGD:
        return False
    return not (frames[-1].name in _FORWARDING_FUNCTIONS or _FORWARDING_CALL_REGEX.search(frames[-1].line or ""))


def _exception_chain(error: traceback.TracebackException | None) -> Iterator[traceback.TracebackException]:
    if error is not None:
        yield error
        for chained_error in (error.__cause__, error.__context__, *(getattr(error, "exceptions", None) or ())):
            yield from _exception_chain(chained_error)
