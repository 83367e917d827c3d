"""Lets a worker ask its launcher to stop the whole job at a checkpoint and to resume it at once."""

import os

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job

CAN_RESUME_ENV = "GOSGD_LAUNCHER_RESUMES"
"""Set to 1 by a launcher that runs all workers of its job."""
_MARKER = "resume-request"


def request_resume(job: Job) -> None:
    """Stop after this step if the launcher can resume the job. Otherwise do nothing."""
    if job.supervised and os.environ.get(CAN_RESUME_ENV) == "1" and job.checks.request_stop is not None:
        job.directory.top_level_directory().claim(_MARKER)
        job.checks.request_stop()


def is_resume_requested(directory: ShmDirectory) -> bool:
    return (directory.path / _MARKER).exists()
