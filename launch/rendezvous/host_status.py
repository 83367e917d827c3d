"""The host status record that each supervisor publishes to the rendezvous store."""

from __future__ import annotations

import time

from pydantic import BaseModel

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.mailboxes import count_sent_messages
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.launch.diagnosis.rank_state import HostDiagnosis


class WorkerStatus(BaseModel):
    """The status of a rank's most recent worker process."""

    rank: int
    generation: int  # how many times this rank has restarted
    state: str  # the lowercase `State` name, or `dead` if the process exited without leaving the job
    steps: int  # local steps taken since the process started
    finished: bool  # whether the worker has stopped training
    mass: float  # the worker's fraction of the total push-sum weight, measured on the first parameter block
    messages: int  # number of messages sent
    quiet_s: float  # seconds since the state, step count or message count last changed
    part: int | None = None  # the worker's batch size in its last step, if the workers split a global batch
    step: int = 0  # total local steps applied to the worker's weights


class HostStatus(BaseModel):
    """A snapshot of one host's state."""

    beat: int  # heartbeat counter; other hosts detect a host failure when it stops increasing
    time: float  # Unix timestamp from the host's clock
    edition: int  # version number of the key-value records that this host's workers publish for other hosts
    answers: list[str]  # nonces posted by joining hosts, echoed to prove that this host is alive
    job_steps: int  # total steps of all workers in the job, as known to this host
    length: int = 0  # planned steps per initial worker, or 0 until a user script reports them
    training_s: float = 0.0  # seconds since training started; unlike a timestamp, this needs no synchronized clocks
    given_up: list[int]  # ranks of this host's initial workers that will never start
    ending: bool  # whether a worker on this host has completed all its steps
    workers: list[WorkerStatus]
    diagnosis: HostDiagnosis = HostDiagnosis()  # the states of this host's ranks, for hang detection
    running: list[str] = []  # identifiers of the live processes on this host


class WorkerStatusTracker:
    """Reads the status of this host's workers, and tracks when each status last changed."""

    def __init__(self, members: JobMembers, view: JobView) -> None:
        self._members = members
        self._job_view = view
        self._last_changes: dict[int, tuple[object, float]] = {}

    def statuses(self) -> list[WorkerStatus]:
        return [self._read_status(worker_id) for worker_id in self._job_view.members()]

    def _read_status(self, worker_id: WorkerId) -> WorkerStatus:
        status = self._job_view.status(worker_id)
        is_dead = not status.gone and self._job_view.dead(worker_id)
        messages = count_sent_messages(self._members.open(worker_id), self._members.capacity, self._members.blocks)
        return WorkerStatus(
            rank=worker_id.rank,
            generation=worker_id.generation,
            state="dead" if is_dead else State(status.state).name.lower(),
            steps=status.process_steps,
            finished=status.finished,
            mass=status.held_mass * self._members.blocks / TOTAL_MASS,
            messages=messages,
            quiet_s=self._seconds_unchanged(worker_id.rank, (worker_id, status.state, status.process_steps, messages)),
            part=status.part,
            step=status.step,
        )

    def _seconds_unchanged(self, rank: int, snapshot: object) -> float:
        now = time.monotonic()
        last_snapshot, changed_at = self._last_changes.get(rank, (None, now))
        if snapshot != last_snapshot:
            changed_at = now
        self._last_changes[rank] = (snapshot, changed_at)
        return now - changed_at
