"""Detects background threads of a replaying script that use the global random number generators.

A replay restores the RNG states at fixed points in the main thread. Other threads are not synchronized with those
points, so their random numbers cannot be reproduced.
"""

import functools
import random
import re
import sys
import threading
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

import numpy as np
import torch

from gosgd.extras.run import deviations
from gosgd.extras.run.call_places import frames_of_script, is_installed
from gosgd.extras.run.journal.places import line_of_user

_RNG_FUNCTION_NAMES = re.compile(r"rand|(normal|uniform|bernoulli|multinomial|shuffle|choice|permutation|dropout)_?$")


class ThreadDraws:
    """Profiles the threads that start after `install`, until one uses a global RNG or `is_over` returns True."""

    def __init__(self, is_over: Callable[[], bool]) -> None:
        self._is_over = is_over
        self._before: dict[int, tuple[int, Any]] = {}
        self._line = ""

    def install(self) -> None:
        threading.setprofile(self._on_event)

    def report(self, rank: int) -> None:
        """Warn that the recovery is inexact if a thread has used a global RNG. Call this at the end of the replay."""
        if self._line:
            deviations.warn(
                f"a thread of rank {rank} draws from a global random generator near {self._line}, so its random numbers"
                " cannot be reproduced after a restart; give the thread its own generator, or use DataLoader workers"
            )

    def _on_event(self, frame: FrameType, event: str, _: Any) -> None:
        """Check whether the RNG states changed between two profiler events in a function that appears to use an RNG."""
        if self._line or (event == "call" and self._is_over()):
            sys.setprofile(None)
        elif _may_draw(frame.f_code):
            earlier_frame, before = self._before.pop(threading.get_ident(), (0, None))
            now = _rng_states()
            if earlier_frame == id(frame) and now != before and _works_for_script(frame):
                self._line = line_of_user(frame)
            if event != "return":
                self._before[threading.get_ident()] = id(frame), now


@functools.cache
def _may_draw(code: CodeType) -> bool:
    return any(map(_RNG_FUNCTION_NAMES.search, code.co_names))


def _rng_states() -> Any:
    of_numpy: Any = np.random.get_state()
    return random.getstate(), of_numpy[1].tobytes(), of_numpy[2], torch.default_generator.get_state().numpy().tobytes()


def _works_for_script(frame: FrameType) -> bool:
    """Return whether the thread runs user or data loading code, unlike e.g. a logger that retries with jitter."""
    codes = (one.f_code for one in frames_of_script(frame))
    return any(not is_installed(code) or "/torch/utils/data/" in code.co_filename for code in codes)
