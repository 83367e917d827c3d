"""Counts each rank's steps, which determine how much its data shard contributes to the model."""

from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.methods import Exchange


def steps_per_rank(exchange: Exchange) -> list[int]:
    """Return how many steps each rank took. Methods whose workers can rejoin count only steps since the last resume."""
    job, view = exchange.job, exchange.view
    ranks = range(job.workers)
    if exchange.traits.steps_together:
        return [exchange.steps] * job.workers
    if not exchange.traits.rejoins:  # a restarted process resumes its rank's step count, so read the latest process
        return [view.status(worker_id).step if worker_id else 0 for worker_id in map(view.newest, ranks)]
    step_counts = [0] * job.workers
    for worker_id in view.all_members():
        step_counts[worker_id.rank] += view.status(worker_id).process_steps
    history = JobHistory.read(job.directory)  # includes the steps of exited processes on other hosts
    return [max(step_counts[rank], history.steps_of_rank(rank)) for rank in ranks]
