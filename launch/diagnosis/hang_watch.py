"""The supervisor's hang detector: collects all rank states and reports stalls, deadlocks and corrupted weights."""

import math
import time
from collections.abc import Mapping, Sequence

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.diagnosis.deadlocks import is_deadlock, likely_cause
from gosgd.launch.diagnosis.findings import Finding
from gosgd.launch.diagnosis.local_ranks import LocalRanks, StackFiles
from gosgd.launch.diagnosis.patience import HangTimeouts
from gosgd.launch.diagnosis.pauses import StallDetector, StallEvent
from gosgd.launch.diagnosis.rank_state import Activity, DiagnosisFiles, HostDiagnosis, RankState
from gosgd.launch.diagnosis.text import describe_findings, describe_locations, describe_ranks
from gosgd.utils.byte_sizes import size
from gosgd.utils.safeguard import Safeguard

_MAX_POLL_INTERVAL_S = 3.0  # each poll rewrites this host's status file, which readers ignore once it is 5 s old
_PROPAGATION_DELAY_S = 5.0  # time allowed for a deadlock report or a warning to reach the other hosts


class HangDetector:
    """Monitors a job for hangs. A stall may be intentional, so only a confirmed deadlock ends the job."""

    def __init__(self, job: ShmDirectory, stacks: StackFiles, patience: HangTimeouts) -> None:
        self._job_view = JobView.open(job)
        self._founders = job.founders
        self._seen_ranks: set[int] = set()
        self._files = DiagnosisFiles(job)
        self._stack_files = stacks
        self._timeouts = patience
        self._local_ranks = LocalRanks(self._files, patience)
        self._local_states: list[RankState] = []
        self._remote_diagnoses: Sequence[HostDiagnosis] = ()
        self._last_poll_time = -math.inf
        self._stall_detector = StallDetector(patience)
        self._suspected_deadlock: list[RankState] = []
        self._deadlock_time = math.inf
        self._findings: set[Finding] = set()
        self._first_seen_at: dict[str, float] = {}
        self._internal_errors: list[str] = []
        self._error_guard = Safeguard(self._internal_errors.append)
        self.deadlock: list[str] = []  # lines of the deadlock report; empty unless a deadlock is confirmed

    def poll(self, workers: Mapping[int, int | None], elsewhere: Sequence[HostDiagnosis]) -> list[str]:
        """Return new hang warnings. `workers` maps local ranks to PIDs; `elsewhere` has the other hosts' reports."""
        now = time.monotonic()
        if now - self._last_poll_time < min(self._timeouts.sample_interval_s, _MAX_POLL_INTERVAL_S):
            return []
        self._last_poll_time = now
        with self._error_guard:
            return self._diagnose(workers, elsewhere, now)
        return (
            [f"hang detection has failed ({self._internal_errors.pop()}); the job continues without it"]
            if self._internal_errors
            else []
        )

    def _diagnose(
        self, workers: Mapping[int, int | None], remote_diagnoses: Sequence[HostDiagnosis], now: float
    ) -> list[str]:
        local_diagnoses = [diagnosis for rank, diagnosis in self._files.diagnoses().items() if rank != min(workers)]
        self._local_states, self._remote_diagnoses = (
            self._local_ranks.states(workers),
            [*remote_diagnoses, *local_diagnoses],
        )
        # Keep one state per rank. Ranks of another launcher on this host can arrive twice: by file and by TCPStore.
        by_rank = {state.rank: state for diagnosis in self._remote_diagnoses for state in diagnosis.states}
        states = [state for _, state in sorted((by_rank | {state.rank: state for state in self._local_states}).items())]
        messages = []
        if not self.deadlock:
            messages = self._new_warnings(states, now)
            messages += self._find_deadlock(states, now) or self._explain_stall(
                [*states, *self._awaited_ranks(states, workers)]
            )
        self._files.write_diagnosis(min(workers), HostDiagnosis(states=self._local_states, deadlock=self.deadlock))
        return messages

    def _awaited_ranks(self, states: Sequence[RankState], workers: Mapping[int, int | None]) -> list[RankState]:
        """Before the first step, return states for the ranks whose hosts are still loading the data and the model."""
        self._seen_ranks.update(state.rank for state in states)
        has_stepped = self._job_view.total_steps() or any(any(state.progress) for state in states)
        if has_stepped or min(workers) >= self._founders or not any(state.host for state in states):
            return []
        world_size = self._founders * (len(self._local_states) // len(workers))
        return [
            RankState(rank=rank, activity=Activity.STARTS) for rank in range(world_size) if rank not in self._seen_ranks
        ]

    def _explain_stall(self, states: Sequence[RankState]) -> list[str]:
        if self._suspected_deadlock:  # do not report a stall that is about to be reported as a deadlock
            return []
        mean_steps = self._job_view.total_steps() / max(1, len(self._local_states))
        event = self._stall_detector.detect_event(states, mean_steps, {state.pid for state in self._local_states})
        title = f"no step for {self._stall_detector.seconds:.0f} s"
        if event is StallEvent.COMPILATION:
            ranks = describe_ranks(state.rank for state in states if state.activity is Activity.COMPILES)
            return [f"compiling with torch.compile on {ranks}; this can take minutes"]
        if event is StallEvent.TRANSFER:
            busiest = max(states, key=lambda state: state.transferred_bytes)
            return [
                f"{title}: waiting for the network; rank {busiest.rank} has moved {size(busiest.transferred_bytes)}"
            ]
        if event is StallEvent.HANG:
            return [f"{title}; the job may hang:", *self._report_locations(states, title)]
        if event is StallEvent.LONG_WORK:
            self._local_ranks.write_stacks(self._local_states, self._stack_files, title)
            running_states = [state for state in states if state.activity is not Activity.ENDED]
            return [f"{title}: {'; '.join(describe_locations(running_states, most=2))}"]
        return (
            [f"the job continues after {self._stall_detector.seconds:.0f} s"] if event is StallEvent.END_OF_HANG else []
        )

    def _report_locations(self, states: Sequence[RankState], title: str) -> list[str]:
        self._local_ranks.write_stacks(self._local_states, self._stack_files, title)
        host_note = ", on the host of each rank" if self._remote_diagnoses else ""
        return [
            f"  {line}"
            for line in (*describe_locations(states), f"whole stacks: {self._stack_files.folder}{host_note}")
        ]

    def _find_deadlock(self, states: Sequence[RankState], now: float) -> list[str]:
        if report := next((host.deadlock for host in self._remote_diagnoses if host.deadlock), None):
            self._local_ranks.write_stacks(self._local_states, self._stack_files, "deadlock")
        elif self._is_deadlock_confirmed(states):
            location_lines = self._report_locations(states, "deadlock")
            report = [
                "deadlock: no rank can continue",
                *location_lines[:-1],
                f"  likely cause: {likely_cause(states)}",
                location_lines[-1],
            ]
        else:
            return []
        self.deadlock, self._deadlock_time = report, now
        return report

    def _is_deadlock_confirmed(self, states: Sequence[RankState]) -> bool:
        """Return whether all blocked ranks have stayed in the same deadlock for `deadlock_confirmation_s` seconds."""
        if not is_deadlock(states):
            self._suspected_deadlock = []
            return False
        if [(state.pid, state.wait) for state in states] != [
            (state.pid, state.wait) for state in self._suspected_deadlock
        ]:
            self._suspected_deadlock = list(states)
        state_pairs = zip(self._suspected_deadlock, states, strict=True)
        return all(
            latest.time - first.time >= self._timeouts.deadlock_confirmation_s
            for first, latest in state_pairs
            if latest.wait is not None
        )

    @property
    def ready_to_abort(self) -> bool:
        """Whether a deadlocked job can exit: local ranks have tried to save the model, and other hosts are notified."""
        all_acknowledged = all(host.deadlock for host in self._remote_diagnoses)
        # Exiting deletes this host's deadlock report, so give the other hosts time to read it.
        waited_s = time.monotonic() - self._deadlock_time
        hosts_notified = not self._remote_diagnoses or waited_s > (
            _PROPAGATION_DELAY_S / 3 if all_acknowledged else _PROPAGATION_DELAY_S
        )
        return hosts_notified and all(
            state.has_saved for state in self._local_states if state.activity is Activity.WAITS
        )

    @property
    def saved(self) -> str:
        """Path of the model that a local rank saved after a deadlock, or an empty string."""
        return next((state.saved for state in self._local_states if state.saved), "")

    def _new_warnings(self, states: Sequence[RankState], now: float) -> list[str]:
        """Return new warnings about corrupted weights. Each is delayed, in case another rank saw the problem first."""
        self._findings.update(finding for state in states for finding in state.findings)
        delay_s = _PROPAGATION_DELAY_S if self._remote_diagnoses else 2 * self._timeouts.sample_interval_s
        messages = []
        for kind, line in describe_findings(self._findings).items():
            if now - self._first_seen_at.setdefault(kind, now) > delay_s:
                self._first_seen_at[kind] = math.inf
                messages.append(line)
        return messages

    def warnings(self) -> list[str]:
        """Return all weight corruption warnings so far, to be repeated when the job ends."""
        with self._error_guard:
            self._findings.update(finding for report in self._files.reports() for finding in report.state.findings)
        return list(describe_findings(self._findings).values())
