"""The records that `gosgd status` displays and prints with `--json`. A field is None if its value is unknown."""

from typing import Literal

from pydantic import BaseModel, Field, computed_field

from gosgd.launch.diagnosis.rank_state import RankState
from gosgd.launch.rendezvous.host_status import HostStatus, WorkerStatus

JobState = Literal["waiting", "starting", "running", "ending", "silent", "finished", "stopped", "failed"]


class WorkerRow(BaseModel):
    """One worker's row in the status table. After a restart, it describes the new process."""

    rank: int
    state: str  # such as `active` or `finished`; docs/reference/status.md lists all values
    steps: int  # steps taken by this worker, or by the whole job in synchronous data-parallel training
    steps_per_second: float | None = None
    mass: float | None = None  # push-sum weight, as a fraction of the total
    messages_per_second: float | None = None  # messages that this worker sends to its peers
    last_sign_s: float | None = None  # seconds since the worker last took a step, sent a message or changed state
    part: int | None = None  # this worker's batch size in the last step; set only in synchronous data-parallel training
    metrics: dict[str, float | None] = {}  # the last logged training metrics, such as `loss`
    waiting_share: float | None = None  # fraction of the time in which communication kept the worker from computing
    sent_bytes: float | None = None
    sent_bytes_per_second: float | None = None  # per simulated second in a simulated job
    steps_per_simulated_second: float | None = None
    straggler: bool | None = None


class RankRow(BaseModel):
    """What one training process is currently doing, and at which line of code, for diagnosing hangs."""

    rank: int
    activity: str  # what the main thread is doing; docs/reference/status.md lists the values
    operation: str | None = None  # the operation that the rank is blocked in
    place: str | None = None  # `file:line` of the user code that this process, or its DataLoader worker, is executing
    text: str | None = None  # source code of the line that `place` refers to


class Host(BaseModel):
    """A host and its workers."""

    name: str | None  # host name; None if the workers' status was read from log files, which do not record it
    state: Literal["running", "silent", "ended", "unknown"]
    last_sign_s: float | None = None  # seconds since the host's last heartbeat
    workers: list[WorkerRow] = []


class JobStatus(BaseModel):
    """A snapshot of a job's state and progress."""

    job: str  # run directory or rendezvous address
    state: JobState
    detail: str | None = None  # explains how the job ended, or why information is missing
    steps: int | None = None  # summed over all workers
    total_steps: int | None = None  # value of `steps` at which the job ends
    founders: int | None = None  # number of workers that the job started with
    simulated_seconds: float | None = None
    hosts: list[Host] = []
    states: list[RankState] = Field(default=[], exclude=True)  # what each process is doing; `ranks` is the JSON form

    @computed_field  # type: ignore[prop-decorator]
    @property
    def ranks(self) -> list[RankRow]:
        return [_rank_row(state) for state in sorted(self.states, key=lambda state: state.rank)]

    @property
    def workers(self) -> list[WorkerRow]:
        return [worker for host in self.hosts for worker in host.workers]

    @property
    def divides_batches(self) -> bool:
        """Whether the workers train synchronously, each on a part of one global batch."""
        return any(worker.part is not None for worker in self.workers)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def steps_per_second(self) -> float | None:
        """Steps per second, summed over workers. For synchronous jobs: the step rate times the initial world size."""
        rates = [worker.steps_per_second for worker in self.workers]
        known_rates = [rate for rate in rates if rate is not None]
        if known_rates and self.founders and self.divides_batches:
            return self.founders * max(known_rates)
        return sum(known_rates) if known_rates else None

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
    workers = [worker for worker in status.workers if worker.part]
    min_active_step = min((worker.steps for worker in workers if worker.steps_per_second), default=0)
    for worker in workers:
        if not worker.steps_per_second and worker.steps < min_active_step:
            worker.part = 0


def running_host(name: str, before: HostStatus | None, after: HostStatus) -> Host:
    """Build a host's status from two of its heartbeats, deriving the step and message rates from their difference."""
    old_by_id = {(worker.rank, worker.generation): worker for worker in before.workers} if before else {}
    seconds = after.time - before.time if before else 0.0
    workers = [
        _worker_row(old_by_id.get((worker.rank, worker.generation)), worker, seconds) for worker in after.workers
    ]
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
        # Clamp at 0, because the count of messages sent to a peer resets when that peer restarts.
        worker.messages_per_second = max(0, after.messages - before.messages) / seconds
    return worker
