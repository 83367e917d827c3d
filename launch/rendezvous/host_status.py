"""The host status record that each supervisor publishes to the rendezvous store."""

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
    state: str  # lifecycle state (a lowercase `State` name), or `dead` if the process exited without a clean shutdown
    steps: int  # local steps taken since the process started
    finished: bool  # whether the worker has stopped training
    mass: float  # the worker's share of the job's total push-sum weight (for chunked models, that of the first chunk)
    messages: int  # number of messages sent
    quiet_s: float  # seconds since the state, step count or message count last changed
    part: int | None = None  # the worker's batch size in its last step, if the workers split a global batch
    step: int = 0  # training steps behind the worker's current weights; unlike `steps`, not reset by a restart


class HostStatus(BaseModel):
    """The heartbeat, progress and worker statuses that a host periodically writes to the rendezvous store."""

    beat: int  # heartbeat counter; other hosts detect a host failure when it stops increasing
    time: float  # Unix timestamp from the host's clock
    edition: int  # incremented when local workers change their store entries, so other hosts know to refetch them
    answers: list[str]  # nonces posted by joining hosts, echoed to prove that this host is alive
    job_steps: int  # total steps of all workers in the job, as known to this host
    length: int = 0  # planned training steps per worker; 0 while a user script has not yet reported them
    training_s: float = 0.0  # seconds since training started; unlike a timestamp, this needs no synchronized clocks
    given_up: list[int]  # local ranks that exited before joining and are not restarted, so peers should not wait
    ending: bool  # whether a worker on this host has completed all its steps
    workers: list[WorkerStatus]
    diagnosis: HostDiagnosis = HostDiagnosis()  # what each local rank is doing, for hang detection
    checkpoint_round: int = 0  # the newest automatic checkpoint of asynchronous workers, which all hosts follow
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
