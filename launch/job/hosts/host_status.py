"""The record in which each supervisor tells the others about its host."""

from __future__ import annotations

from pydantic import BaseModel

from gosgd.gossip.membership.job_view import JobView
from gosgd.gossip.membership.member import State
from gosgd.gossip.queue.mass import TOTAL


class WorkerStatus(BaseModel):
    """The newest member of a rank.

    Attributes:
        state: the name of its `State` in lower case, or `dead` if its process has ended without leaving.
        steps: local steps that it has made.
        finished: whether it makes no more steps.
        mass: the fraction of the job's mass that it holds, judged by the first block of the weights.
    """

    rank: int
    generation: int
    state: str
    steps: int
    finished: bool
    mass: float


class HostStatus(BaseModel):
    """A host at one moment.

    Attributes:
        beat: number of records that the host has written. Others notice its loss when the number stops growing.
        time: of the host's clock, in seconds since 1970.
        edition: number of changes of the records that the workers of the host have written for other hosts.
        answers: the recent challenges of hosts that want to join. They prove that this record is new.
        job_steps: steps of all workers of the job together, as far as the host knows them.
        given_up: ranks of founders of this host that will not start.
        ending: whether a worker of this host has made all its steps.
    """

    beat: int
    time: float
    edition: int
    answers: list[str]
    job_steps: int
    given_up: list[int]
    ending: bool
    workers: list[WorkerStatus]


def worker_statuses(view: JobView, blocks: int) -> list[WorkerStatus]:
    """Return the status of the workers of this host, whose weights are split into `blocks` blocks."""
    statuses = []
    for member in view.members():
        status = view.status(member)
        dead = not status.gone and view.dead(member)
        statuses.append(
            WorkerStatus(
                rank=member.rank,
                generation=member.generation,
                state="dead" if dead else State(status.state).name.lower(),
                steps=status.steps_made,
                finished=status.finished,
                mass=status.held_mass * blocks / TOTAL,
            )
        )
    return statuses
