"""What remains of the members of a job on several hosts after they have ended: their steps, and the phase of the job.

A host takes the control words of its members with it when it is lost, and a host that joins later has never seen them.
So every member keeps a history and passes it on. All its values only grow, and two histories are merged by taking the
larger of each. Therefore no step is counted twice, however often and in whatever order histories are merged. The size
of a history depends on the number of ranks, not on the number of members that the job has had.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from gosgd.gossip.communication.membership.member import JobPhase, WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.utils.atomic_files import write_text_in_job

_FILE = "history.json"
_COUNTED_APART = 4
"""Members of a rank that have a count of their own, because a larger count may still arrive for them."""


@dataclass
class _RankHistory:
    """The members of one rank.

    Attributes:
        first: the oldest generation that may have a count of its own.
        before_first: steps of all older generations together.
        ended: all generations below this number have ended.
        steps: of the newest members, by generation.
    """

    first: int = 0
    before_first: int = 0
    ended: int = 0
    steps: dict[int, int] = field(default_factory=dict)

    @property
    def total(self) -> int:
        return self.before_first + sum(self.steps.values())

    def merge(self, other: _RankHistory) -> None:
        """Take the larger of every value. `other` is changed, too."""
        first = max(self.first, other.first)
        self._sum_up_before(first)
        other._sum_up_before(first)
        self.before_first = max(self.before_first, other.before_first)
        for generation, steps in other.steps.items():
            self.steps[generation] = max(steps, self.steps.get(generation, 0))
        self.ended = max(self.ended, other.ended, *self.steps)
        if len(self.steps) > _COUNTED_APART:
            self._sum_up_before(sorted(self.steps)[-_COUNTED_APART])

    def _sum_up_before(self, first: int) -> None:
        self.first = first
        for generation in [generation for generation in self.steps if generation < first]:
            self.before_first += self.steps.pop(generation)


class JobHistory:
    """Steps of all members that a job has had. The class is thread-safe.

    Attributes:
        steps: local steps of all members together.
        earlier_steps: see `WorkerStatus.earlier_steps`.
        lost_steps: see `WorkerStatus.lost_steps`.
        phase: the `JobPhase` of the job.
    """

    def __init__(self) -> None:
        self._ranks: dict[int, _RankHistory] = {}
        self._lock = threading.Lock()
        self.steps = 0
        self.earlier_steps = 0
        self.lost_steps = 0
        self.phase = int(JobPhase.NOT_BEGUN)

    @classmethod
    def read(cls, directory: ShmDirectory) -> JobHistory:
        """Return what the members of this host knew a moment ago. The history is empty if they have saved none."""
        history = cls()
        history.load(directory)
        return history

    @property
    def contained_steps(self) -> int:
        """The steps that the weights contain: with those of an earlier job, and without the lost ones."""
        return self.steps + self.earlier_steps - self.lost_steps

    def steps_of(self, member: WorkerId) -> int | None:
        """Return the steps of one of the newest members of a rank, or None if it is not among them."""
        rank = self._ranks.get(member.rank)
        return None if rank is None else rank.steps.get(member.generation)

    def steps_of_rank(self, rank: int) -> int:
        """Return the steps of all members of a rank together."""
        return self._ranks[rank].total if rank in self._ranks else 0

    def has_ended(self, member: WorkerId) -> bool:
        """Return whether a member has ended, or its rank has been given to a newer one."""
        rank = self._ranks.get(member.rank)
        return rank is not None and member.generation < rank.ended

    def generations(self) -> dict[int, int]:
        """Return one more than the newest generation of every rank that has had a member."""
        with self._lock:
            return {number: max(rank.steps) + 1 for number, rank in self._ranks.items() if rank.steps}

    def ranks_with_others_than(self, members: set[WorkerId]) -> set[int]:
        """Return the ranks that have had a member which is not one of these."""
        with self._lock:
            return {
                number
                for number, rank in self._ranks.items()
                if rank.first or any(WorkerId(number, generation) not in members for generation in rank.steps)
            }

    def record(self, member: WorkerId, status: WorkerStatus, ended: bool = False) -> None:
        """Take note of the present status of a member, and of whether its process is proven to have ended."""
        steps = status.process_steps
        with self._lock:
            self._merge_job(status.earlier_steps, status.lost_steps, status.job_phase)
            known = self.steps_of(member)
            if known is None or ended:
                news = _RankHistory(ended=member.generation + 1 if ended else 0, steps={member.generation: steps})
                self._merge_rank(member.rank, news)
            elif steps > known:  # the usual case, after every step
                self._ranks[member.rank].steps[member.generation] = steps
                self.steps += steps - known

    def to_record(self) -> dict[str, Any]:
        """Return the history as values that JSON can hold."""
        with self._lock:
            ranks = [
                [number, rank.first, rank.before_first, rank.ended, sorted(rank.steps.items())]
                for number, rank in sorted(self._ranks.items())
            ]
            return {"earlier": self.earlier_steps, "lost": self.lost_steps, "phase": self.phase, "ranks": ranks}

    def merge(self, record: Mapping[str, Any]) -> None:
        """Add what another history knows, from the result of its `to_record`."""
        with self._lock:
            self._merge_job(record["earlier"], record["lost"], record["phase"])
            for number, first, before_first, ended, steps in record["ranks"]:
                self._merge_rank(number, _RankHistory(first, before_first, ended, dict(steps)))

    def load(self, directory: ShmDirectory) -> None:
        """Add what members of this host have saved."""
        try:
            text = (directory.path / _FILE).read_text()
        except FileNotFoundError:
            return
        self.merge(json.loads(text))

    def save(self, directory: ShmDirectory) -> None:
        """Save the history for the other processes of this host, together with what they have saved.

        Two members may save at once. What is overwritten then is saved again the next time.
        """
        self.load(directory)
        write_text_in_job(directory.path / _FILE, json.dumps(self.to_record()))

    def _merge_job(self, earlier_steps: int, lost_steps: int, phase: int) -> None:
        self.earlier_steps = max(self.earlier_steps, earlier_steps)
        self.lost_steps = max(self.lost_steps, lost_steps)
        self.phase = max(self.phase, phase)

    def _merge_rank(self, number: int, news: _RankHistory) -> None:
        rank = self._ranks.setdefault(number, _RankHistory())
        before = rank.total
        rank.merge(news)
        self.steps += rank.total - before
