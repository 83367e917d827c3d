"""Identifies the script's lines that call torch, to tell calls in every step from occasional ones."""

from __future__ import annotations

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
"""Modules that gather single numbers in a step only to log their mean, or to scale the loss by it."""
_STARTER = "gosgd.extras.run.launcher.script_main"


def stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def is_installed(code: CodeType) -> bool:
    """Return whether code belongs to Python or to an installed package."""
    return code.co_filename.startswith((sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "<"))


def place_of(frame: FrameType) -> int:
    """Return a number for the lines that have led to a frame, which is the same in all processes of the script."""
    return hash(tuple(one.f_lineno for one in frames_of_script(frame)))


def frames_of_script(frame: FrameType) -> list[FrameType]:
    """Return a frame and its callers, without those of gosgd and those that start the script."""
    # A forked worker also has the frames of its launcher, which differ between `gosgd` and `python -m gosgd`.
    frames = itertools.takewhile(lambda one: _module_of(one) != _STARTER, stack(frame))
    return [one for one in frames if not _module_of(one).startswith(("gosgd.", "runpy"))]


def _module_of(frame: FrameType) -> str:
    """Return the name of a frame's module, also if `python -m` runs it as `__main__`, as it does a worker's."""
    names = frame.f_globals
    return str(getattr(names.get("__spec__"), "name", None) or names.get("__name__", ""))


def is_trainers_own(frame: FrameType) -> bool:
    """Return whether no code of the user lies between the loop of transformers' Trainer and a frame."""
    for one in stack(frame):
        if one.f_code.co_name == "_inner_training_loop":
            return True
        if not one.f_globals.get("__name__", "").startswith(KNOWN_LIBRARIES):
            break
    return False


class RoutineUses:
    """Recognizes the places that use the model in every iteration, as for a moving average or a teacher's output.

    Args:
        first_iterations: in which every use counts as routine, because nothing is known about it yet.
    """

    def __init__(self, first_iterations: int) -> None:
        self._first_iterations = first_iterations
        self._last_uses: dict[int, tuple[int, bool]] = {}

    def is_routine(self, frame: FrameType, iteration: int) -> bool:
        """Record a use, and return whether its place has also used the model in the previous iteration."""
        place = place_of(frame)
        last, is_routine = self._last_uses.get(place, (None, False))
        if last != iteration:
            is_routine = last == iteration - 1 or iteration <= self._first_iterations
            self._last_uses[place] = iteration, is_routine
        return is_routine
