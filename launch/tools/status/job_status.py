"""What `gosgd status` tells about a job. These classes are the format of `--json`; None stands for unknown."""

from __future__ import annotations

from typing import Literal

from pydantic import BaseModel, Field, computed_field

from gosgd.launch.diagnosis.rank_state import RankState
from gosgd.launch.rendezvous.host_status import HostStatus, WorkerStatus

JobState = Literal["waiting", "starting", "running", "ending", "silent", "finished", "stopped", "failed"]


class WorkerRow(BaseModel):
    """The newest process of a rank.

    Attributes:
        state: see docs/reference/status.md.
        steps: its local steps, or the step of the job if the workers divide one batch.
        mass: the fraction of the job's mass that it holds.
        messages_per_second: of the messages that it sends.
        last_sign_s: seconds since it was last seen to make a step, send a message or change its state.
        part: its samples in the last step, if the workers divide one batch.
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
    """Where the main thread of a rank is. A worker may have several ranks.

    Attributes:
        activity: see docs/reference/status.md.
        operation: the one in which it waits.
        place, text: `file:line` and the code of its innermost line of the user, or of its loader process.
    """

    rank: int
    activity: str
    operation: str | None = None
    place: str | None = None
    text: str | None = None


class Host(BaseModel):
    """A host and its workers.

    Attributes:
        name: None for workers that are known only from their files.
        last_sign_s: seconds since the newest record of the host.
    """

    name: str | None
    state: Literal["running", "silent", "ended", "unknown"]
    last_sign_s: float | None = None
    workers: list[WorkerRow] = []


class JobStatus(BaseModel):
    """A job at one moment.

    Attributes:
        job: its run directory or its address.
        detail: what has become of a job that does not run, or why something is unknown.
        steps: made by all workers together.
        total_steps: the value of `steps` at which the job ends.
        founders: number of workers with which the job began.
        states: of the ranks that a supervisor watches, from which `ranks` follows.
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
        """Where each rank is."""
        return [_rank_row(state) for state in sorted(self.states, key=lambda state: state.rank)]

    @property
    def divides_batches(self) -> bool:
        """Whether the workers make every step together, each with a part of its batch."""
        return any(worker.part is not None for host in self.hosts for worker in host.workers)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def steps_per_second(self) -> float | None:
        """The growth of `steps`. A common step counts once for each founder, however many workers make it."""
        rates = [worker.steps_per_second for host in self.hosts for worker in host.workers]
        known = [rate for rate in rates if rate is not None]
        if known and self.founders and self.divides_batches:
            return self.founders * max(known)
        return sum(known) if known else None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def remaining_s(self) -> float | None:
        """The time until the end at the present speed."""
        if self.steps is None or self.total_steps is None or not self.steps_per_second:
            return None
        return max(0, self.total_steps - self.steps) / self.steps_per_second


def _rank_row(state: RankState) -> RankRow:
    row = RankRow(rank=state.rank, activity=state.activity.value)
    if state.wait is not None:
        row.operation = state.wait.operation or None
    if (place := state.loader or state.place) is not None:
        row.place, row.text = place.position, place.text
    return row


def clear_outdated_parts(status: JobStatus) -> None:
    """Set the part of each worker to 0 that stands still while others make steps, because these compute its samples."""
    workers = [worker for host in status.hosts for worker in host.workers if worker.part]
    step = min((worker.steps for worker in workers if worker.steps_per_second), default=0)
    for worker in workers:
        if not worker.steps_per_second and worker.steps < step:
            worker.part = 0


def running_host(name: str, before: HostStatus | None, after: HostStatus) -> Host:
    """Describe a host by two of its records. Only its own clock is used, so the clocks of hosts may differ."""
    earlier = {(worker.rank, worker.generation): worker for worker in before.workers} if before else {}
    seconds = after.time - before.time if before else 0.0
    workers = [_worker(earlier.get((worker.rank, worker.generation)), worker, seconds) for worker in after.workers]
    if not any(worker.mass for worker in workers):  # the method has none
        for worker in workers:
            worker.mass = None
    return Host(name=name, state="running", last_sign_s=0.0, workers=workers)


def _worker(before: WorkerStatus | None, after: WorkerStatus, seconds: float) -> WorkerRow:
    state = "finished" if after.finished and after.state == "active" else after.state
    worker = WorkerRow(rank=after.rank, state=state, steps=after.steps, mass=after.mass, last_sign_s=after.quiet_s)
    if after.part is not None:
        worker.steps = after.step
        worker.part = after.part if state == "active" else 0
    if before is None or seconds <= 0:
        return worker
    worker.steps_per_second = (after.steps - before.steps) / seconds
    if after.part is None:
        # A channel to a restarted worker counts from 0 again.
        worker.messages_per_second = max(0, after.messages - before.messages) / seconds
    return worker
