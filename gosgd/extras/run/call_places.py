"""Identifies the script's call sites, to distinguish calls that occur in every step from occasional ones."""

import itertools
import sysconfig
from collections.abc import Iterator
from types import CodeType, FrameType

KNOWN_LIBRARIES = (
    "gosgd.",
    "torch.",
    "accelerate.",
    "transformers.trainer",
    "trl.trainer.sft_trainer",
    "lightning",
    "pytorch_lightning",
)
"""Modules that gather scalars during a step only to log their mean or to scale the loss by that mean."""
_LAUNCHER_MODULE = "gosgd.extras.run.launcher.script_main"


def stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def is_installed(code: CodeType) -> bool:
    """Return whether `code` belongs to the standard library or to an installed package."""
    return code.co_filename.startswith((sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "<"))


def place_of(frame: FrameType) -> int:
    """Return a hash of the line numbers in the stack of `frame`. It identifies a call site across processes."""
    return hash(tuple(one.f_lineno for one in frames_of_script(frame)))


def frames_of_script(frame: FrameType) -> list[FrameType]:
    """Return a frame and its callers, excluding gosgd's frames and those that launched the script."""
    # A forked worker inherits its launcher's frames, which differ between `gosgd` and `python -m gosgd`.
    frames = itertools.takewhile(lambda one: _module_of(one) != _LAUNCHER_MODULE, stack(frame))
    return [one for one in frames if not _module_of(one).startswith(("gosgd.", "runpy"))]


def _module_of(frame: FrameType) -> str:
    """Return the name of a frame's module, even if it runs as `__main__` under `python -m`, as a worker does."""
    names = frame.f_globals
    return str(getattr(names.get("__spec__"), "name", None) or names.get("__name__", ""))


def is_trainers_own(frame: FrameType) -> bool:
    """Return whether the Hugging Face Trainer's loop reached `frame` without passing through user code."""
    for one in stack(frame):
        if one.f_code.co_name == "_inner_training_loop":
            return True
        if not one.f_globals.get("__name__", "").startswith(KNOWN_LIBRARIES):
            break
    return False


class RoutineUses:
    """Detects call sites that use the model in every iteration, such as an EMA update or a teacher's forward pass.

    In the first `first_iterations` iterations, every use counts as routine, because there is no history yet.
    """

    def __init__(self, first_iterations: int) -> None:
        self._first_iterations = first_iterations
        self._last_uses: dict[int, tuple[int, bool]] = {}

    def is_routine(self, frame: FrameType, iteration: int) -> bool:
        """Record a use of the model, and return whether the same call site also used it in the previous iteration."""
        call_site = place_of(frame)
        last, is_routine = self._last_uses.get(call_site, (None, False))
        if last != iteration:
            is_routine = last == iteration - 1 or iteration <= self._first_iterations
            self._last_uses[call_site] = iteration, is_routine
        return is_routine
