"""The interface between launchers and the workload they run, which is a YAML configuration or a user script.

A `JobDefinition` holds the command-line arguments. Validating it produces a `JobPlan`, which has everything needed to
start the workers, whether for a new job, for joining a running job, or under torchrun.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from gosgd.configs import Config, LoadedConfig
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.jobs.join_handshake import JobDescription, TorchrunJobInfo
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.launch.supervisor.job_spec import JobSpec, RestartFallback
from gosgd.trainers.run_data import store_encoding
from gosgd.trainers.run_files.run_directory import RunDirectory

_CUDA_ERROR_PATTERN = re.compile(r"CUDA (driver |runtime )?error|CUDA out of memory|\bCUDA_ERROR_", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class JobPlan(JobSpec):
    """A validated job that is ready to launch."""

    loaded: LoadedConfig[Any]
    description: str  # the serialized configuration, which is sent to joining hosts
    encoding: str | None = None  # JSON of the input preprocessing and class names; None for a user script

    def prepare_directory(self) -> None:
        """Create the run directory, and write the configuration that the workers read."""
        self.directory.prepare(self.loaded, self.workers)
        if self.encoding is not None:
            store_encoding(self.directory, self.encoding)

    def local_files(self) -> LocalFiles:
        """Return digests of this host's code and data for comparison with other hosts. Empty by default."""
        return LocalFiles()

    def check_joinable(self, flag: str) -> None:
        """Raise a `UserError` if workers cannot join this job later. The default accepts every job."""

    def describe_if_finished(self) -> str | None:
        """Return a message if the run is already finished. The default returns None, meaning unfinished."""
        return None


@dataclass(frozen=True, kw_only=True)
class JobDefinition(ABC):
    """A job as given on the command line. The `plan_*` methods validate it, raising `UserError` if it cannot start."""

    command: ClassVar[str]  # the subcommand: `train` or `run`
    workers: int | None  # the value of `--workers`, or the world size under torchrun
    resume: str  # `never`, `auto`, or the directory of an earlier run

    @abstractmethod
    def plan_new(self, job: Job | None = None) -> JobPlan:
        """Validate a new job and return its launch plan. Only under torchrun is `job` (rank 0's context) passed."""

    @abstractmethod
    def plan_added_workers(self, directory: RunDirectory, job: ShmDirectory, workers: int) -> JobPlan:
        """Return the launch plan for adding `workers` more workers to a job that is running on this host."""

    @abstractmethod
    def plan_to_join(self, job: JobDescription) -> tuple[JobPlan, int]:
        """Return the launch plan for joining a job on another host, and the number of workers to start locally.

        `plan.workers` is the running job's initial world size, not the local count.
        """

    @abstractmethod
    def prepare_other_host(self, proposal: TorchrunJobInfo) -> RunDirectory:
        """Check that this host's arguments match those of torchrun's rank 0, and return the local run directory.

        The directory is created if the hosts do not share a file system.
        """

    @abstractmethod
    def plan_from_directory(self, directory: RunDirectory, resume: bool, job: Job) -> JobPlan:
        """Under torchrun, return this host's launch plan, using the config already saved in the run directory."""

    def train_unsupervised(
        self, directory: RunDirectory, resume: bool, job: Job, plan: JobSpec | None, fork_server: ForkServer | None
    ) -> int | None:
        """Train in the process that torchrun started and return the exit code, or None to have gosgd spawn workers.

        Args:
            plan: the validated job on rank 0; None on other ranks.
            fork_server: the helper process for forking workers on local rank 0; None on other ranks.
        """
        return None

    @abstractmethod
    def supervise(self, plan: JobSpec, fork_server: ForkServer, membership: JobMembership) -> int:
        """Run this launcher's workers until they exit, and return the exit code."""


def fallback_to_host_memory(output: Sequence[str], argument: str) -> RestartFallback | None:
    """If a worker's log shows a CUDA error, return restart arguments that move its message buffers to CPU memory."""
    if not _CUDA_ERROR_PATTERN.search("\n".join(output)):
        return None
    return RestartFallback([argument], "with messages in host memory after a CUDA error")


def with_run_dir[Configuration: Config](run: Configuration, directory: str | None) -> Configuration:
    """Return a copy of the configuration with `run.dir` replaced."""
    run_options = dict(run)["run"].model_copy(update={"dir": directory})
    return run.model_copy(update={"run": run_options})
