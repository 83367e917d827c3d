"""The traceback of a script as it would be under torchrun, without the frames of gosgd."""

from __future__ import annotations

import itertools
import re
import traceback
from collections.abc import Iterator, Sequence
from traceback import FrameSummary

from gosgd.configs.user_code_location import CodeOrigin, origin_of

_FORWARDING_FUNCTIONS = ("__torch_function__", "__torch_dispatch__")
_FORWARDING_CALL = re.compile(r"\b(original|run_path|run_module)\(")
_WITHOUT_COMPILER = ("/torch/_compile.py", "/torch/_dynamo/eval_frame.py")


def format_lines_of_user(error: BaseException) -> str:
    """Return the user's lines that have led to an error with which gosgd tells the user something."""
    frames = [
        one for one in _below_launcher(traceback.extract_tb(error.__traceback__)) if _origin(one) is CodeOrigin.USER
    ]
    return "".join(["Traceback (most recent call last):\n", *traceback.format_list(frames)]) if frames else ""


def format_for_user(error: BaseException) -> str:
    """Return the traceback of an error and of its causes. A defect of gosgd keeps all frames below the script."""
    whole = traceback.TracebackException.from_exception(error)
    is_defect = _is_raised_by_gosgd(whole.stack)
    for one in _chain(whole):
        frames = _below_launcher(one.stack)
        one.stack = traceback.StackSummary.from_list((frames or one.stack) if is_defect else _without_gosgd(frames))
    return "".join(whole.format())


def _origin(frame: FrameSummary) -> CodeOrigin:
    return origin_of(frame.filename)


def _below_launcher(stack: Sequence[FrameSummary]) -> list[FrameSummary]:
    return list(itertools.dropwhile(lambda frame: _origin(frame) in (CodeOrigin.GOSGD, CodeOrigin.PYTHON), stack))


def _without_gosgd(stack: Sequence[FrameSummary]) -> list[FrameSummary]:
    """Also drop the frames with which torch keeps its compiler out of a function of gosgd."""
    kept: list[FrameSummary] = []
    for frame in stack:
        if _origin(frame) is not CodeOrigin.GOSGD:
            kept.append(frame)
            continue
        while kept and kept[-1].filename.endswith(_WITHOUT_COMPILER):
            kept.pop()
    return kept


def _is_raised_by_gosgd(stack: traceback.StackSummary) -> bool:
    """A function in C has no frame, so its error seems to come from the wrapper that has passed the call on."""
    frames = [frame for frame in stack if _origin(frame) is not CodeOrigin.PYTHON]
    if not frames or _origin(frames[-1]) is not CodeOrigin.GOSGD:
        return False
    return not (frames[-1].name in _FORWARDING_FUNCTIONS or _FORWARDING_CALL.search(frames[-1].line or ""))


def _chain(error: traceback.TracebackException | None) -> Iterator[traceback.TracebackException]:
    if error is not None:
        yield error
        for other in (error.__cause__, error.__context__, *(getattr(error, "exceptions", None) or ())):
            yield from _chain(other)
