"""The host status record that each supervisor publishes to the rendezvous store."""

from __future__ import annotations

import time

from pydantic import BaseModel

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.mailboxes import sent_messages
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.queue.mass import TOTAL
from gosgd.launch.diagnosis.rank_state import HostDiagnosis


class WorkerStatus(BaseModel):
    """The status of a rank's most recent worker process.

    Attributes:
        state: the lowercase `State` name, or `dead` if the process exited without leaving the job.
        steps: local steps taken since the process started.
        finished: whether the worker has stopped training.
        mass: the worker's fraction of the total push-sum mass, measured on the first weight block.
        messages: number of messages sent.
        quiet_s: seconds since the state, step count or message count last changed.
        part: the worker's batch size in its last step, if the workers split a global batch.
        step: total local steps applied to the worker's weights.
    """

    rank: int
    generation: int
    state: str
    steps: int
    finished: bool
    mass: float
    messages: int
    quiet_s: float
    part: int | None = None
    step: int = 0


class HostStatus(BaseModel):
    """A snapshot of one host's state.

    Attributes:
        beat: heartbeat counter. Other hosts detect a host failure when it stops increasing.
        time: Unix timestamp from the host's clock.
        edition: version number of the records that this host's workers publish for other hosts.
        answers: recent challenge nonces from joining hosts, echoed to prove that this status is fresh.
        job_steps: total steps of all workers in the job, as known to this host.
        length: planned steps per initial worker, or 0 until a script reports them.
        training_s: seconds since training started, or 0 before that. A duration needs no synchronized clocks.
        given_up: ranks of this host's initial workers that will never start.
        ending: whether a worker on this host has completed all its steps.
        diagnosis: the states of this host's ranks, for hang detection.
        running: the live processes on this host; see `LivenessReports`.
    """

    beat: int
    time: float
    edition: int
    answers: list[str]
    job_steps: int
    length: int = 0
    training_s: float = 0.0
    given_up: list[int]
    ending: bool
    workers: list[WorkerStatus]
    diagnosis: HostDiagnosis = HostDiagnosis()
    running: list[str] = []


class WorkerStatusTracker:
    """Reads the status of this host's workers, and tracks when each status last changed."""

    def __init__(self, members: JobMembers, view: JobView) -> None:
        self._members = members
        self._view = view
        self._last_changes: dict[int, tuple[object, float]] = {}

    def statuses(self) -> list[WorkerStatus]:
        """Return the status of each rank's most recent worker process."""
        return [self._status(worker_id) for worker_id in self._view.members()]

    def _status(self, worker_id: WorkerId) -> WorkerStatus:
        status = self._view.status(worker_id)
        dead = not status.gone and self._view.dead(worker_id)
        messages = sent_messages(self._members.open(worker_id), self._members.capacity, self._members.blocks)
        return WorkerStatus(
            rank=worker_id.rank,
            generation=worker_id.generation,
            state="dead" if dead else State(status.state).name.lower(),
            steps=status.process_steps,
            finished=status.finished,
            mass=status.held_mass * self._members.blocks / TOTAL,
            messages=messages,
            quiet_s=self._seconds_unchanged(worker_id.rank, (worker_id, status.state, status.process_steps, messages)),
            part=status.part,
            step=status.step,
        )

    def _seconds_unchanged(self, rank: int, values: object) -> float:
        now = time.monotonic()
        previous, changed_at = self._last_changes.get(rank, (None, now))
        if values != previous:
            changed_at = now
        self._last_changes[rank] = (values, changed_at)
        return now - changed_at
