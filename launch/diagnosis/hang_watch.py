"""The part of a supervisor that collects the states of all ranks, and reports pauses, deadlocks and damage."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.diagnosis.deadlocks import is_deadlock, likely_mistake
from gosgd.launch.diagnosis.findings import Finding
from gosgd.launch.diagnosis.local_ranks import LocalRanks, StackFiles
from gosgd.launch.diagnosis.patience import Patience
from gosgd.launch.diagnosis.pauses import News, Pauses
from gosgd.launch.diagnosis.rank_state import Activity, DiagnosisFiles, HostDiagnosis, RankState
from gosgd.launch.diagnosis.text import describe_findings, describe_places, describe_ranks
from gosgd.utils.safeguard import Safeguard

_LONGEST_PERIOD_S = 3.0
"""Readers ignore a diagnosis that is much older."""
_OTHER_HOSTS_S = 5.0
"""Time in which the other hosts learn of a deadlock, before this one leaves them."""


class HangWatch:
    """Watches one job. It only reports a pause, which may be part of the user's code, unless that is a deadlock.

    Attributes:
        deadlock: the lines about a proven deadlock, or none.
    """

    def __init__(self, job: ShmDirectory, stacks: StackFiles, patience: Patience) -> None:
        self._view = JobView.open(job)
        self._files = DiagnosisFiles(job)
        self._stacks = stacks
        self._patience = patience
        self._local = LocalRanks(self._files, patience)
        self._here: list[RankState] = []
        self._elsewhere: Sequence[HostDiagnosis] = ()
        self._looked_at = -math.inf
        self._pauses = Pauses(patience)
        self._suspected: list[RankState] = []
        self._deadlock_at = math.inf
        self._findings: set[Finding] = set()
        self._found_at: dict[str, float] = {}
        self._errors: list[str] = []
        self._safeguard = Safeguard(self._errors.append)
        self.deadlock: list[str] = []

    def poll(self, workers: Mapping[int, int | None], elsewhere: Sequence[HostDiagnosis]) -> list[str]:
        """Look at the job if that is due, and return lines for the user.

        Args:
            workers: see `LocalRanks.states`.
            elsewhere: the last diagnosis of every other host.
        """
        now = time.monotonic()
        if now - self._looked_at < min(self._patience.period_s, _LONGEST_PERIOD_S):
            return []
        self._looked_at = now
        with self._safeguard:
            return self._look(workers, elsewhere, now)
        return (
            [f"hang detection has failed ({self._errors.pop()}); the job continues without it"] if self._errors else []
        )

    def _look(self, workers: Mapping[int, int | None], elsewhere: Sequence[HostDiagnosis], now: float) -> list[str]:
        neighbours = [one for first, one in self._files.diagnoses().items() if first != min(workers)]
        self._here, self._elsewhere = self._local.states(workers), [*elsewhere, *neighbours]
        # A supervisor on this host may also be known through the store.
        by_rank = {state.rank: state for one in self._elsewhere for state in one.states}
        states = [state for _, state in sorted((by_rank | {state.rank: state for state in self._here}).items())]
        lines = []
        if not self.deadlock:
            lines = self._new_warnings(states, now)
            lines += self._find_deadlock(states, now) or self._explain_pause(states)
        self._files.write_diagnosis(min(workers), HostDiagnosis(states=self._here, deadlock=self.deadlock))
        return lines

    # ---- pauses

    def _explain_pause(self, states: Sequence[RankState]) -> list[str]:
        if self._suspected:  # the lines about the deadlock follow within seconds
            return []
        steps = self._view.total_steps() / max(1, len(self._here))
        news = self._pauses.look(states, steps, {state.pid for state in self._here})
        title = f"no step for {self._pauses.seconds:.0f} s"
        if news is News.COMPILATION:
            ranks = describe_ranks(state.rank for state in states if state.activity is Activity.COMPILES)
            return [f"compiling with torch.compile on {ranks}; this can take minutes"]
        if news is News.HANG:
            return [f"{title}; the job may hang:", *self._places_and_stacks(states, title)]
        if news is News.LONG_WORK:
            self._local.write_stacks(self._here, self._stacks, title)
            running = [state for state in states if state.activity is not Activity.ENDED]
            return [f"{title}: {'; '.join(describe_places(running, most=2))}"]
        return [f"the job continues after {self._pauses.seconds:.0f} s"] if news is News.END_OF_HANG else []

    def _places_and_stacks(self, states: Sequence[RankState], title: str) -> list[str]:
        self._local.write_stacks(self._here, self._stacks, title)
        on_hosts = ", on the host of each rank" if self._elsewhere else ""
        return [f"  {line}" for line in (*describe_places(states), f"whole stacks: {self._stacks.folder}{on_hosts}")]

    # ---- deadlocks

    def _find_deadlock(self, states: Sequence[RankState], now: float) -> list[str]:
        if found := next((host.deadlock for host in self._elsewhere if host.deadlock), None):
            self._local.write_stacks(self._here, self._stacks, "deadlock")
        elif self._is_proven(states):
            places = self._places_and_stacks(states, "deadlock")
            found = [
                "deadlock: no rank can continue",
                *places[:-1],
                f"  likely cause: {likely_mistake(states)}",
                places[-1],
            ]
        else:
            return []
        self.deadlock, self._deadlock_at = found, now
        return found

    def _is_proven(self, states: Sequence[RankState]) -> bool:
        """Return whether each rank has confirmed the same deadlock for a while, by its own clock."""
        if not is_deadlock(states):
            self._suspected = []
            return False
        if [(one.pid, one.wait) for one in states] != [(one.pid, one.wait) for one in self._suspected]:
            self._suspected = list(states)
        pairs = zip(self._suspected, states, strict=True)
        return all(now.time - first.time >= self._patience.proof_s for first, now in pairs if now.wait is not None)

    @property
    def may_end(self) -> bool:
        """Whether the ranks have saved after a deadlock, and the other hosts know of it."""
        all_know = all(host.deadlock for host in self._elsewhere)
        # Even then they need a moment to read this host's answer, which is removed when it leaves.
        waited_s = time.monotonic() - self._deadlock_at
        is_known = not self._elsewhere or waited_s > (_OTHER_HOSTS_S / 3 if all_know else _OTHER_HOSTS_S)
        return is_known and all(state.has_saved for state in self._here if state.activity is Activity.WAITS)

    @property
    def saved(self) -> str:
        """The file in which a rank of this host has saved the model after a deadlock, if one has."""
        return next((state.saved for state in self._here if state.saved), "")

    # ---- silent damage

    def _new_warnings(self, states: Sequence[RankState], now: float) -> list[str]:
        """Return each warning once, after the ranks that may know an earlier step have had time to tell it."""
        self._findings.update(finding for state in states for finding in state.findings)
        delay_s = _OTHER_HOSTS_S if self._elsewhere else 2 * self._patience.period_s
        lines = []
        for kind, line in describe_findings(self._findings).items():
            if now - self._found_at.setdefault(kind, now) > delay_s:
                self._found_at[kind] = math.inf
                lines.append(line)
        return lines

    def warnings(self) -> list[str]:
        """Return the warnings of the whole job, for its summary."""
        with self._safeguard:
            self._findings.update(finding for report in self._files.reports() for finding in report.state.findings)
        return list(describe_findings(self._findings).values())
