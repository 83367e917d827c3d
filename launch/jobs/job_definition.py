"""What the workers of a job run: the training of a YAML file, or a user's script.

A program knows its command line, and plans its job for each place in which a job can start. It knows nothing of how
launchers find each other.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, TypeVar

from gosgd.configs import Config, LoadedConfig
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.jobs.join_handshake import JobDescription, Proposal
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.launch.supervisor.job_spec import Fallback, JobSpec
from gosgd.trainers.run_data import store_encoding
from gosgd.trainers.run_files.run_directory import RunDirectory

Configuration = TypeVar("Configuration", bound=Config)

_CUDA_ERROR = re.compile(r"CUDA (driver |runtime )?error|CUDA out of memory|\bCUDA_ERROR_", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class JobPlan(JobSpec):
    """The job of a program, which has passed all checks.

    Attributes:
        loaded: the configuration with its text.
        description: what `JobDefinition.plan_to_join` needs on another host.
        encoding: of the data as JSON, which all hosts must use; None for a script.
    """

    loaded: LoadedConfig[Any]
    description: str
    encoding: str | None = None

    def prepare_directory(self) -> None:
        """Create the run directory, and write the configuration that the workers read."""
        self.directory.prepare(self.loaded, self.workers)
        if self.encoding is not None:
            store_encoding(self.directory, self.encoding)

    def local_files(self) -> LocalFiles:
        """Read the code and the data of this host, to compare them with those of others."""
        return LocalFiles()

    def check_that_workers_can_join(self, flag: str) -> None:
        """Raise a `UserError` for `--join` or `--listen` if the program needs a fixed number of workers."""

    def describe_if_finished(self) -> str | None:
        """Return the line that says that there is nothing to do, or None if there is."""
        return None


@dataclass(frozen=True, kw_only=True)
class JobDefinition(ABC):
    """The command line of `gosgd train` or `gosgd run`. Its methods raise a `UserError` if the job cannot start.

    Attributes:
        command: `train` or `run`.
        workers: the value of `--workers`; under torchrun, the number of its processes.
        resume: `never`, `auto`, or the directory of an earlier run.
    """

    command: ClassVar[str]
    workers: int | None
    resume: str

    @abstractmethod
    def plan_new(self, job: Job | None = None) -> JobPlan:
        """Check the job of the command line. Under torchrun, `job` is that of rank 0."""

    @abstractmethod
    def plan_to_add(self, directory: RunDirectory, job: ShmDirectory, workers: int) -> JobPlan:
        """Check that a number of workers can be added to a job that is running on this host."""

    @abstractmethod
    def plan_to_join(self, job: JobDescription) -> tuple[JobPlan, int]:
        """Return a job of other hosts with the settings of this one, and the number of workers to start here.

        The `workers` of the plan are those of `job`.
        """

    @abstractmethod
    def prepare_other_host(self, proposal: Proposal) -> RunDirectory:
        """Compare the command line with that of torchrun's rank 0, and return the run directory of this host.

        It is prepared here if the hosts do not share one.
        """

    @abstractmethod
    def plan_prepared(self, directory: RunDirectory, resume: bool, job: Job) -> JobPlan:
        """Check on this host the job that torchrun's first processes have prepared."""

    def train_unsupervised(
        self, directory: RunDirectory, resume: bool, job: Job, plan: JobSpec | None, fork_server: ForkServer | None
    ) -> int | None:
        """Train in this child of torchrun and return the exit code, or return None if the job has a supervisor.

        Args:
            plan: only rank 0 has one.
            fork_server: only the child that would supervise has one.
        """
        return None

    @abstractmethod
    def supervise(self, plan: JobSpec, fork_server: ForkServer, membership: JobMembership) -> int:
        """Run the workers of this launcher to their end, and return the exit code."""


def fallback_to_host_memory(output: Sequence[str], argument: str) -> Fallback | None:
    """Return a restart with the argument that moves messages to host memory, if a worker's output has a CUDA error."""
    if not _CUDA_ERROR.search("\n".join(output)):
        return None
    return Fallback([argument], "with messages in host memory after a CUDA error")


def with_directory(run: Configuration, directory: str | None) -> Configuration:
    """Return a configuration with another `run.dir`."""
    options = dict(run)["run"].model_copy(update={"dir": directory})
    return run.model_copy(update={"run": options})
