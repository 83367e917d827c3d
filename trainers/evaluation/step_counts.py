"""Counts the steps of each rank, which determine the weight of its data shard."""

from __future__ import annotations

from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.methods import Exchange


def steps_of_ranks(exchange: Exchange) -> list[int]:
    """Return the local steps that the weights contain of each founder. Workers that rejoin count those of this job."""
    job, view = exchange.job, exchange.view
    ranks = range(job.workers)
    if exchange.kind.steps_together:
        return [exchange.steps] * job.workers
    if not exchange.kind.rejoins:  # a restarted worker has repeated the steps since its checkpoint
        return [view.status(member).step if member else 0 for member in map(view.newest, ranks)]
    made = [0] * job.workers
    for member in view.all_members():
        made[member.rank] += view.status(member).process_steps
    history = JobHistory.read(job.directory)  # the view forgets the ended processes of other hosts
    return [max(made[rank], history.steps_of_rank(rank)) for rank in ranks]
