"""Notices that a job makes no steps, and decides what to tell the user about that."""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Collection, Sequence
from enum import Enum, auto

from gosgd.launch.diagnosis.patience import Patience
from gosgd.launch.diagnosis.rank_state import Activity, RankState

_STEPS = 3
"""A job whose steps are long may pause for this many of them."""
_COMPARED_STEPS = 5
_LONGEST_COMPILATION = 20
"""Multiple of the patience after which a compilation is reported like other long work."""
_AT_WORK = {Activity.STARTS, Activity.WORKS, Activity.COMPILES}
_HARMLESS = {*_AT_WORK, Activity.WAITS, Activity.ENDED}


class News(Enum):
    """What the user does not know yet."""

    COMPILATION = auto()
    LONG_WORK = auto()
    HANG = auto()
    END_OF_HANG = auto()


class Pauses:
    """Follows the progress of one job.

    Attributes:
        seconds: the length of the present pause, or of the one that has just ended.
    """

    def __init__(self, patience: Patience) -> None:
        self._patience = patience
        self._progress: object = None
        self._progress_at = time.monotonic()
        self._steps = 0.0
        self._step_times: deque[float] = deque([0.0], maxlen=_COMPARED_STEPS)
        self._known: dict[object, float] = {}
        """For each place that the user has seen, the length of a pause there that is no news."""
        self._present_hang: set[object] = set()
        self._has_told_of_work = False
        self._compiled_at = self._announced_at = -math.inf
        self.seconds = 0.0

    def look(self, states: Sequence[RankState], steps: float, processes: Collection[int]) -> News | None:
        """Take note of the present states of all ranks.

        Args:
            steps: of each worker of this host, on average, as far as its shared memory counts them.
            processes: the ids of its processes. A restart is progress too.
        """
        now = time.monotonic()
        self.seconds = now - self._progress_at
        progress = steps, [state.progress for state in states if any(state.progress)], processes
        if any(state.activity is Activity.COMPILES for state in states):
            self._compiled_at = now
            # The first compilation is announced at once, and a later one if it holds up the job.
            holds_up = progress == self._progress and self.seconds >= self._patience.seconds
            if self._announced_at == -math.inf or (holds_up and self._announced_at < self._progress_at):
                self._announced_at = now
                return News.COMPILATION
        if progress != self._progress:
            self._progress, self._progress_at = progress, now
            return self._end_pause(max([steps, *(state.progress[0] for state in states if state.progress)]))
        if self.seconds < max(self._patience.seconds, _STEPS * statistics.median_low(self._step_times)):
            return None
        running = [state for state in states if state.activity is not Activity.ENDED]
        if causes := [state for state in states if state.activity not in _HARMLESS]:
            return self._note_hang(causes)
        if all(state.activity is Activity.WAITS and state.is_still for state in running):
            return self._note_hang(running)
        has_just_compiled = now - self._compiled_at <= self._patience.seconds
        if has_just_compiled and self.seconds < _LONGEST_COMPILATION * self._patience.seconds:
            return None
        return None if any(state.catches_up for state in states) else self._note_work(running)

    def _end_pause(self, steps: float) -> News | None:
        if self._steps:  # several steps between two looks are short ones, whatever pause came before them
            self._step_times.append(self.seconds if steps - self._steps < 2 else 0.0)
        self._steps, self._has_told_of_work = steps, False
        ended, self._present_hang = self._present_hang, set()
        self._known |= dict.fromkeys(ended, 2 * self.seconds)  # such a pause may be usual for the script
        return News.END_OF_HANG if ended else None

    def _note_hang(self, causes: Sequence[RankState]) -> News | None:
        places: set[object] = {(state.rank, state.activity, state.place) for state in causes}
        if all(self.seconds < self._known.get(place, 0.0) for place in places):
            return None
        self._known |= dict.fromkeys(places, math.inf)
        self._present_hang |= places
        return News.HANG

    def _note_work(self, running: Sequence[RankState]) -> News | None:
        """Tell of long work once for its place, also if it comes again after each epoch."""
        working = [state for state in running if state.activity in _AT_WORK]
        still: set[object] = {state.place for state in working if state.is_still}
        # A rank that moves is at another line at each look, so the lines of those that wait for it stand for its place.
        waiting = [state for state in running if state.activity is Activity.WAITS]
        moving: set[object] = {state.place for state in waiting or working}
        if not working or self._present_hang or (self._has_told_of_work and not still):
            return None
        if (still or moving) <= self._known.keys():
            return None
        self._has_told_of_work = True
        self._known |= dict.fromkeys([*moving, *(state.place for state in working)], math.inf)
        return News.LONG_WORK
