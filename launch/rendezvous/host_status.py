"""The record in which each supervisor tells the others about its host."""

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
    """The newest member of a rank.

    Attributes:
        state: the name of its `State` in lower case, or `dead` if its process has ended without leaving.
        steps: local steps that it has made.
        finished: whether it makes no more steps.
        mass: the fraction of the job's mass that it holds, judged by the first block of the weights.
        messages: number of messages that it has sent.
        quiet_s: seconds since its state, its steps or its messages were seen to change.
        part: its samples in its last step, if the workers divide one batch.
        step: local steps that its weights contain.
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
    """A host at one moment.

    Attributes:
        beat: number of records that the host has written. Others notice its loss when the number stops growing.
        time: of the host's clock, in seconds since 1970.
        edition: number of changes of the records that the workers of the host have written for other hosts.
        answers: the recent challenges of hosts that want to join. They prove that this record is new.
        job_steps: steps of all workers of the job together, as far as the host knows them.
        length: steps of the job for each founder, or 0 while a script has not told them.
        training_s: seconds since the job began to train, or 0 before. Unlike a time, it needs no common clock.
        given_up: ranks of founders of this host that will not start.
        ending: whether a worker of this host has made all its steps.
        diagnosis: where its ranks are.
        running: see `LivenessReports.find_local`.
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


class WorkerWatch:
    """Reads the status of the workers of this host, and remembers when each has last changed."""

    def __init__(self, members: JobMembers, view: JobView) -> None:
        self._members = members
        self._view = view
        self._last_changes: dict[int, tuple[object, float]] = {}

    def statuses(self) -> list[WorkerStatus]:
        """Return the status of the newest member of every rank."""
        return [self._status(member) for member in self._view.members()]

    def _status(self, member: WorkerId) -> WorkerStatus:
        status = self._view.status(member)
        dead = not status.gone and self._view.dead(member)
        messages = sent_messages(self._members.open(member), self._members.capacity, self._members.blocks)
        return WorkerStatus(
            rank=member.rank,
            generation=member.generation,
            state="dead" if dead else State(status.state).name.lower(),
            steps=status.process_steps,
            finished=status.finished,
            mass=status.held_mass * self._members.blocks / TOTAL,
            messages=messages,
            quiet_s=self._seconds_unchanged(member.rank, (member, status.state, status.process_steps, messages)),
            part=status.part,
            step=status.step,
        )

    def _seconds_unchanged(self, rank: int, values: object) -> float:
        now = time.monotonic()
        before, changed_at = self._last_changes.get(rank, (None, now))
        if values != before:
            changed_at = now
        self._last_changes[rank] = (values, changed_at)
        return now - changed_at
