"""Replicated record of a multi-host job's phase and step counts, including the steps of exited workers.

A worker's counters are lost if its host fails, and hosts that join later never see them. So every worker keeps a
history and gossips it. Values only grow and are merged by taking the maximum, so no step is counted twice, however
often and in whatever order histories are merged. The size grows with the number of ranks, not of restarts.
"""

import json
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from gosgd.gossip.communication.membership.member import JobPhase, WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.utils.atomic_files import write_shm_text

_HISTORY_FILE = "history.json"
_MAX_TRACKED_GENERATIONS = 4
"""A rank's newest processes keep individual step counts, as updates may arrive late. Older counts are summed."""


@dataclass
class _RankHistory:
    """Step counts of one rank across restarts. Each process is identified by its restart count, called generation."""

    first: int = 0  # processes with a lower restart count are summed in `compacted_steps`
    compacted_steps: int = 0  # total steps of the processes before `first`
    ended: int = 0  # all processes with a lower restart count have exited
    steps: dict[int, int] = field(default_factory=dict)  # restart count -> steps taken by that process

    @property
    def total(self) -> int:
        return self.compacted_steps + sum(self.steps.values())

    def merge(self, other: _RankHistory) -> None:
        """Merge by taking the maximum of each value. This also modifies `other`."""
        first_generation = max(self.first, other.first)
        self._compact_before(first_generation)
        other._compact_before(first_generation)
        self.compacted_steps = max(self.compacted_steps, other.compacted_steps)
        for generation, steps in other.steps.items():
            self.steps[generation] = max(steps, self.steps.get(generation, 0))
        self.ended = max(self.ended, other.ended, *self.steps)
        if len(self.steps) > _MAX_TRACKED_GENERATIONS:
            self._compact_before(sorted(self.steps)[-_MAX_TRACKED_GENERATIONS])

    def _compact_before(self, first_generation: int) -> None:
        self.first = first_generation
        for generation in [generation for generation in self.steps if generation < first_generation]:
            self.compacted_steps += self.steps.pop(generation)


class JobHistory:
    """Step counts of all past and present workers of a job. Thread-safe."""

    def __init__(self) -> None:
        self._rank_histories: dict[int, _RankHistory] = {}
        self._lock = threading.Lock()
        self.steps = 0  # total local steps of all workers
        self.earlier_steps = 0  # steps taken before the job was resumed
        self.lost_steps = 0  # steps lost because all workers failed
        self.phase = int(JobPhase.NOT_BEGUN)

    @classmethod
    def read(cls, directory: ShmDirectory) -> JobHistory:
        """Load the history last saved on this host, or return an empty history if there is none."""
        history = cls()
        history.load(directory)
        return history

    @property
    def steps_in_weights(self) -> int:
        """Total steps reflected in the weights: includes steps before a resume, and excludes lost steps."""
        return self.steps + self.earlier_steps - self.lost_steps

    def worker_steps(self, worker_id: WorkerId) -> int | None:
        """Return a process's step count, or None if it is unknown or so old that only its rank's total is kept."""
        history = self._rank_histories.get(worker_id.rank)
        return None if history is None else history.steps.get(worker_id.generation)

    def steps_of_rank(self, rank: int) -> int:
        """Return a rank's total steps across all restarts."""
        return self._rank_histories[rank].total if rank in self._rank_histories else 0

    def has_ended(self, worker_id: WorkerId) -> bool:
        """Return whether a worker has exited or its rank has been reassigned."""
        history = self._rank_histories.get(worker_id.rank)
        return history is not None and worker_id.generation < history.ended

    def generations(self) -> dict[int, int]:
        """Return the number of processes started so far for each rank that has been used."""
        with self._lock:
            return {rank: max(history.steps) + 1 for rank, history in self._rank_histories.items() if history.steps}

    def ranks_with_other_workers(self, worker_ids: set[WorkerId]) -> set[int]:
        """Return the ranks that have ever been held by a worker outside the given set."""
        with self._lock:
            return {
                rank
                for rank, history in self._rank_histories.items()
                if history.first or any(WorkerId(rank, generation) not in worker_ids for generation in history.steps)
            }

    def record(self, member: WorkerId, status: WorkerStatus, ended: bool = False) -> None:
        """Record a worker's current status. `ended` means that its process has definitely exited."""
        steps = status.process_steps
        with self._lock:
            self._merge_job_counters(status.earlier_steps, status.lost_steps, status.job_phase)
            recorded_steps = self.worker_steps(member)
            if recorded_steps is None or ended:
                update = _RankHistory(ended=member.generation + 1 if ended else 0, steps={member.generation: steps})
                self._merge_rank(member.rank, update)
            elif steps > recorded_steps:  # fast path, taken after every step
                self._rank_histories[member.rank].steps[member.generation] = steps
                self.steps += steps - recorded_steps

    def to_record(self) -> dict[str, Any]:
        """Return the history as a JSON-serializable dict."""
        with self._lock:
            ranks = [
                [rank, history.first, history.compacted_steps, history.ended, sorted(history.steps.items())]
                for rank, history in sorted(self._rank_histories.items())
            ]
            return {"earlier": self.earlier_steps, "lost": self.lost_steps, "phase": self.phase, "ranks": ranks}

    def merge(self, record: Mapping[str, Any]) -> None:
        """Merge in another history that was serialized with `to_record`."""
        with self._lock:
            self._merge_job_counters(record["earlier"], record["lost"], record["phase"])
            for rank, first_generation, compacted_steps, ended, steps in record["ranks"]:
                self._merge_rank(rank, _RankHistory(first_generation, compacted_steps, ended, dict(steps)))

    def load(self, directory: ShmDirectory) -> None:
        """Merge in the history file that the workers on this host share."""
        try:
            text = (directory.path / _HISTORY_FILE).read_text()
        except FileNotFoundError:
            return
        self.merge(json.loads(text))

    def save(self, directory: ShmDirectory) -> None:
        """Merge with this host's history file, and write the result back.

        Concurrent saves may overwrite each other. This is harmless, because the next save restores the lost values.
        """
        self.load(directory)
        write_shm_text(directory.path / _HISTORY_FILE, json.dumps(self.to_record()))

    def _merge_job_counters(self, earlier_steps: int, lost_steps: int, phase: int) -> None:
        self.earlier_steps = max(self.earlier_steps, earlier_steps)
        self.lost_steps = max(self.lost_steps, lost_steps)
        self.phase = max(self.phase, phase)

    def _merge_rank(self, rank: int, update: _RankHistory) -> None:
        history = self._rank_histories.setdefault(rank, _RankHistory())
        previous_total = history.total
        history.merge(update)
        self.steps += history.total - previous_total
