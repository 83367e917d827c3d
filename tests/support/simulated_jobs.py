"""Jobs whose workers are threads in simulated time, so that their timing is the same on every machine."""

from functools import partial

from benchmarks.common.simulated_clock import in_simulated_time
from gosgd.gossip.job import Job
from gosgd.gossip.membership.job_directory import JobDirectory


def simulated_job(workers, train, capacity=None):
    """Return the result of `train(job)` for every rank. Ranks from `workers` on join the running job."""
    capacity = capacity or workers
    directory = JobDirectory.create(capacity, workers)
    try:
        jobs = [Job(rank, workers, rank, directory, supervised=True) for rank in range(capacity)]
        return in_simulated_time([partial(train, job) for job in jobs])
    finally:
        directory.remove()
