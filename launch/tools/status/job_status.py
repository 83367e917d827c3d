"""The data model of `gosgd status`, which is also its `--json` format. None means unknown."""

from __future__ import annotations

from typing import Literal

from pydantic import BaseModel, Field, computed_field

from gosgd.launch.diagnosis.rank_state import RankState
from gosgd.launch.rendezvous.host_status import HostStatus, WorkerStatus

JobState = Literal["waiting", "starting", "running", "ending", "silent", "finished", "stopped", "failed"]


class WorkerRow(BaseModel):
    """Status of a worker's latest process.

    Attributes:
        state: see docs/reference/status.md.
        steps: the worker's local step count, or the global step if the workers split a global batch.
        mass: the worker's push-sum weight, as a fraction of the total.
        messages_per_second: rate of outgoing messages.
        last_sign_s: seconds since the worker last took a step, sent a message or changed state.
        part: local batch size in the last step, if the workers split a global batch.
    """

    rank: int
    state: str
    steps: int
    steps_per_second: float | None = None
    mass: float | None = None
    messages_per_second: float | None = None
    last_sign_s: float | None = None
    part: int | None = None


class RankRow(BaseModel):
    """The current activity and source location of a rank's main thread. A worker may have several ranks.

    Attributes:
        activity: see docs/reference/status.md.
        operation: the operation that the rank is blocked in.
        place, text: `file:line` and source text of the innermost user frame, in the rank or its DataLoader worker.
    """

    rank: int
    activity: str
    operation: str | None = None
    place: str | None = None
    text: str | None = None


class Host(BaseModel):
    """A host and its workers.

    Attributes:
        name: host name; None for workers that are known only from their metrics files.
        last_sign_s: seconds since the host's last heartbeat.
    """

    name: str | None
    state: Literal["running", "silent", "ended", "unknown"]
    last_sign_s: float | None = None
    workers: list[WorkerRow] = []


class JobStatus(BaseModel):
    """A snapshot of a job's state and progress.

    Attributes:
        job: the job's run directory or rendezvous address.
        detail: explains how the job ended, or why information is missing.
        steps: steps summed over all workers.
        total_steps: the value of `steps` at which the job ends.
        founders: number of initial workers.
        states: per-rank diagnostics from the supervisors, from which `ranks` is computed.
    """

    job: str
    state: JobState
    detail: str | None = None
    steps: int | None = None
    total_steps: int | None = None
    founders: int | None = None
    hosts: list[Host] = []
    states: list[RankState] = Field(default=[], exclude=True)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def ranks(self) -> list[RankRow]:
        return [_rank_row(state) for state in sorted(self.states, key=lambda state: state.rank)]

    @property
    def divides_batches(self) -> bool:
        """Whether the workers train synchronously, each on a part of one global batch."""
        return any(worker.part is not None for host in self.hosts for worker in host.workers)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def steps_per_second(self) -> float | None:
        """Rate at which `steps` grows. A synchronous step counts once per initial worker, even after resizing."""
        rates = [worker.steps_per_second for host in self.hosts for worker in host.workers]
        known = [rate for rate in rates if rate is not None]
        if known and self.founders and self.divides_batches:
            return self.founders * max(known)
        return sum(known) if known else None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def remaining_s(self) -> float | None:
        """Estimated seconds until the job finishes at the current throughput."""
        if self.steps is None or self.total_steps is None or not self.steps_per_second:
            return None
        return max(0, self.total_steps - self.steps) / self.steps_per_second


def _rank_row(state: RankState) -> RankRow:
    row = RankRow(rank=state.rank, activity=state.activity.value)
    if state.wait is not None:
        row.operation = state.wait.operation or None
    if (location := state.loader or state.place) is not None:
        row.place, row.text = location.position, location.text
    return row


def clear_stale_batch_sizes(status: JobStatus) -> None:
    """Set the local batch size of stalled workers to 0, because the other workers have taken over their samples."""
    workers = [worker for host in status.hosts for worker in host.workers if worker.part]
    step = min((worker.steps for worker in workers if worker.steps_per_second), default=0)
    for worker in workers:
        if not worker.steps_per_second and worker.steps < step:
            worker.part = 0


def running_host(name: str, before: HostStatus | None, after: HostStatus) -> Host:
    """Compute a host's status and rates from two heartbeats. Both use that host's clock, so clock skew is harmless."""
    earlier = {(worker.rank, worker.generation): worker for worker in before.workers} if before else {}
    seconds = after.time - before.time if before else 0.0
    workers = [_worker_row(earlier.get((worker.rank, worker.generation)), worker, seconds) for worker in after.workers]
    if not any(worker.mass for worker in workers):  # the method does not use push-sum weights
        for worker in workers:
            worker.mass = None
    return Host(name=name, state="running", last_sign_s=0.0, workers=workers)


def _worker_row(before: WorkerStatus | None, after: WorkerStatus, seconds: float) -> WorkerRow:
    state = "finished" if after.finished and after.state == "active" else after.state
    worker = WorkerRow(rank=after.rank, state=state, steps=after.steps, mass=after.mass, last_sign_s=after.quiet_s)
    if after.part is not None:
        worker.steps = after.step
        worker.part = after.part if state == "active" else 0
    if before is None or seconds <= 0:
        return worker
    worker.steps_per_second = (after.steps - before.steps) / seconds
    if after.part is None:
        # The message count can decrease, because a channel's counter resets when the peer restarts.
        worker.messages_per_second = max(0, after.messages - before.messages) / seconds
    return worker
