"""Detects training stalls and classifies them as compilation, a long-running operation or a hang."""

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
"""A stall is reported only after this many median step times, so that slow steps do not trigger a report."""
_COMPARED_STEPS = 5
_LONGEST_COMPILATION = 20
"""After this multiple of the hang timeout, compilation is reported like any other long-running operation."""
_AT_WORK = {Activity.STARTS, Activity.WORKS, Activity.COMPILES}
_HARMLESS = {*_AT_WORK, Activity.WAITS, Activity.ENDED}


class News(Enum):
    """A stall-related event to report to the user."""

    COMPILATION = auto()
    LONG_WORK = auto()
    HANG = auto()
    END_OF_HANG = auto()


class Pauses:
    """Tracks a job's progress to detect stalls.

    Attributes:
        seconds: the duration of the current stall, or of the stall that just ended.
    """

    def __init__(self, patience: Patience) -> None:
        self._patience = patience
        self._progress: object = None
        self._progress_at = time.monotonic()
        self._steps = 0.0
        self._step_times: deque[float] = deque([0.0], maxlen=_COMPARED_STEPS)
        self._known: dict[object, float] = {}
        """For each source location already reported, the stall duration below which it is not reported again."""
        self._present_hang: set[object] = set()
        self._has_told_of_work = False
        self._compiled_at = self._announced_at = -math.inf
        self.seconds = 0.0

    def look(self, states: Sequence[RankState], steps: float, processes: Collection[int]) -> News | None:
        """Record the current rank states, and return the event to report, if any.

        Args:
            steps: mean step count of this host's workers, as recorded in shared memory.
            processes: the PIDs of this host's ranks. A restart changes them and counts as progress.
        """
        now = time.monotonic()
        self.seconds = now - self._progress_at
        progress = steps, [state.progress for state in states if any(state.progress)], processes
        if any(state.activity is Activity.COMPILES for state in states):
            self._compiled_at = now
            # Announce the first compilation immediately, and a recompilation only if it stalls the job.
            is_stalled = progress == self._progress and self.seconds >= self._patience.seconds
            if self._announced_at == -math.inf or (is_stalled and self._announced_at < self._progress_at):
                self._announced_at = now
                return News.COMPILATION
        if progress != self._progress:
            self._progress, self._progress_at = progress, now
            return self._end_pause(max([steps, *(state.progress[0] for state in states if state.progress)]))
        if self.seconds < max(self._patience.seconds, _STEPS * statistics.median_low(self._step_times)):
            return None
        running = [state for state in states if state.activity is not Activity.ENDED]
        if suspects := [state for state in states if state.activity not in _HARMLESS]:
            return self._note_hang(suspects)
        if all(state.activity is Activity.WAITS and state.is_still for state in running):
            return self._note_hang(running)
        has_just_compiled = now - self._compiled_at <= self._patience.seconds
        if has_just_compiled and self.seconds < _LONGEST_COMPILATION * self._patience.seconds:
            return None
        return None if any(state.catches_up for state in states) else self._note_work(running)

    def _end_pause(self, steps: float) -> News | None:
        if self._steps:  # several steps between two polls must have been fast, even if a stall preceded them
            self._step_times.append(self.seconds if steps - self._steps < 2 else 0.0)
        self._steps, self._has_told_of_work = steps, False
        ended, self._present_hang = self._present_hang, set()
        self._known |= dict.fromkeys(ended, 2 * self.seconds)  # stalls this long may be normal for the script
        return News.END_OF_HANG if ended else None

    def _note_hang(self, suspects: Sequence[RankState]) -> News | None:
        locations: set[object] = {(state.rank, state.activity, state.place) for state in suspects}
        if all(self.seconds < self._known.get(location, 0.0) for location in locations):
            return None
        self._known |= dict.fromkeys(locations, math.inf)
        self._present_hang |= locations
        return News.HANG

    def _note_work(self, running: Sequence[RankState]) -> News | None:
        """Report a long-running operation once per source location, even if it recurs every epoch."""
        working = [state for state in running if state.activity in _AT_WORK]
        stalled_locations: set[object] = {state.place for state in working if state.is_still}
        # A busy rank is on a different line in every sample, so identify the stall by where the other ranks wait.
        waiting = [state for state in running if state.activity is Activity.WAITS]
        busy_locations: set[object] = {state.place for state in waiting or working}
        if not working or self._present_hang or (self._has_told_of_work and not stalled_locations):
            return None
        if (stalled_locations or busy_locations) <= self._known.keys():
            return None
        self._has_told_of_work = True
        self._known |= dict.fromkeys([*busy_locations, *(state.place for state in working)], math.inf)
        return News.LONG_WORK
