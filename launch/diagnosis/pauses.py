"""Detects training stalls and classifies them as compilation, a transfer, a long-running operation or a hang."""

import math
import statistics
import time
from collections import deque
from collections.abc import Collection, Sequence
from enum import Enum, auto

from gosgd.launch.diagnosis.patience import HangTimeouts
from gosgd.launch.diagnosis.rank_state import Activity, RankState

_MIN_STALL_STEPS = 3
"""A stall is reported only after this many median step times, so that slow steps do not trigger a report."""
_STEP_TIME_WINDOW = 5
_TRANSFER_REPORT_INTERVAL_S = 30.0
_MIN_TRANSFER_BYTES = 500_000  # more than the handshakes of new connections
_COMPILE_TIMEOUT_FACTOR = 20
"""While torch.compile runs, the "no step for N s" notice is delayed until this multiple of the hang timeout."""
_BUSY_ACTIVITIES = {Activity.STARTS, Activity.WORKS, Activity.COMPILES}
_HEALTHY_ACTIVITIES = {*_BUSY_ACTIVITIES, Activity.WAITS, Activity.ENDED}


class StallEvent(Enum):
    """A stall-related event to report to the user."""

    COMPILATION = auto()
    LONG_WORK = auto()
    TRANSFER = auto()
    HANG = auto()
    END_OF_HANG = auto()


class StallDetector:
    """Tracks a job's progress to detect stalls."""

    def __init__(self, patience: HangTimeouts) -> None:
        self._timeouts = patience
        self._last_progress: object = None
        self._progress_at = time.monotonic()
        self._last_step_count = 0.0
        self._step_times: deque[float] = deque([0.0], maxlen=_STEP_TIME_WINDOW)
        self._stall_thresholds: dict[object, float] = {}
        """Maps the source line of each reported stall to the seconds that a new stall there must last to be shown."""
        self._hang_locations: set[object] = set()
        self._reported_long_operation = False
        self._compiled_at = self._announced_at = -math.inf
        self._transferred_bytes: dict[int, int] = {}  # by rank
        self._transferred_at = self._transfer_reported_at = -math.inf
        self.seconds = 0.0  # duration of the current stall, or of the stall that just ended

    def detect_event(self, states: Sequence[RankState], steps: float, processes: Collection[int]) -> StallEvent | None:
        """Record the current rank states, and return the event to report, if any.

        Args:
            steps: mean step count of this host's workers, as recorded in shared memory.
            processes: the PIDs of this host's ranks. A restart changes them and counts as progress.
        """
        now = time.monotonic()
        self.seconds = now - self._progress_at
        if any(state.transferred_bytes > self._transferred_bytes.get(state.rank, 0) for state in states):
            self._transferred_at = now
        self._transferred_bytes = {state.rank: state.transferred_bytes for state in states}
        progress = steps, [state.progress for state in states if any(state.progress)], processes
        if any(state.activity is Activity.COMPILES for state in states):
            self._compiled_at = now
            # Tell the user right away when torch.compile first runs. Mention recompiles only if they stall training.
            is_stalled = progress == self._last_progress and self.seconds >= self._timeouts.seconds
            if self._announced_at == -math.inf or (is_stalled and self._announced_at < self._progress_at):
                self._announced_at = now
                return StallEvent.COMPILATION
        if progress != self._last_progress:
            self._last_progress, self._progress_at = progress, now
            return self._end_stall(max([steps, *(state.progress[0] for state in states if state.progress)]))
        if self.seconds < max(self._timeouts.seconds, _MIN_STALL_STEPS * statistics.median_low(self._step_times)):
            return None
        live_states = [state for state in states if state.activity is not Activity.ENDED]
        if stuck_states := [state for state in states if state.activity not in _HEALTHY_ACTIVITIES]:
            return self._record_hang(stuck_states)
        if now - self._transferred_at < self._timeouts.seconds:
            return self._record_transfer(now)
        if all(state.activity is Activity.WAITS and state.is_still for state in live_states):
            return self._record_hang(live_states)
        has_just_compiled = now - self._compiled_at <= self._timeouts.seconds
        if has_just_compiled and self.seconds < _COMPILE_TIMEOUT_FACTOR * self._timeouts.seconds:
            return None
        return None if any(state.catches_up for state in states) else self._record_long_operation(live_states)

    def _end_stall(self, steps: float) -> StallEvent | None:
        if self._last_step_count:
            # Estimate the step time. If several steps ran since the last poll, they are too fast to measure: use 0 s.
            self._step_times.append(self.seconds if steps - self._last_step_count < 2 else 0.0)
        self._last_step_count, self._reported_long_operation = steps, False
        hang_locations, self._hang_locations = self._hang_locations, set()
        # To avoid repeated warnings, report another hang on these source lines only if it lasts twice as long.
        self._stall_thresholds |= dict.fromkeys(hang_locations, 2 * self.seconds)
        return StallEvent.END_OF_HANG if hang_locations else None

    def _record_transfer(self, now: float) -> StallEvent | None:
        if self._transferred_at < now or now - self._transfer_reported_at < _TRANSFER_REPORT_INTERVAL_S:
            return None
        if max(self._transferred_bytes.values(), default=0) < _MIN_TRANSFER_BYTES:
            return None
        self._transfer_reported_at = now
        return StallEvent.TRANSFER

    def _record_hang(self, stuck_states: Sequence[RankState]) -> StallEvent | None:
        locations: set[object] = {(state.rank, state.activity, state.place) for state in stuck_states}
        if all(self.seconds < self._stall_thresholds.get(location, 0.0) for location in locations):
            return None
        self._stall_thresholds |= dict.fromkeys(locations, math.inf)
        self._hang_locations |= locations
        return StallEvent.HANG

    def _record_long_operation(self, live_states: Sequence[RankState]) -> StallEvent | None:
        """Return `LONG_WORK` if ranks are busy without taking steps (e.g. evaluating), only once per source line."""
        busy_states = [state for state in live_states if state.activity in _BUSY_ACTIVITIES]
        stalled_locations: set[object] = {state.place for state in busy_states if state.is_still}
        # A busy rank's source line keeps changing, so recognize a recurring pause by where the other ranks are blocked.
        waiting_states = [state for state in live_states if state.activity is Activity.WAITS]
        busy_locations: set[object] = {state.place for state in waiting_states or busy_states}
        if not busy_states or self._hang_locations or (self._reported_long_operation and not stalled_locations):
            return None
        if (stalled_locations or busy_locations) <= self._stall_thresholds.keys():
            return None
        self._reported_long_operation = True
        self._stall_thresholds |= dict.fromkeys([*busy_locations, *(state.place for state in busy_states)], math.inf)
        return StallEvent.LONG_WORK
