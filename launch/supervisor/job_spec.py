"""What the supervisor needs to know of a job: its commands, its size and its limits."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.trainers.run_files.run_directory import RunDirectory


class Command(NamedTuple):
    """A Python program. A new interpreter runs `python -m MODULE`; a forked process calls its `main(arguments)`."""

    module: str
    arguments: Sequence[str]


class Fallback(NamedTuple):
    """A change of a worker's command that may avoid the failure which it has had.

    Attributes:
        arguments: further arguments for all later starts.
        description: completes the message about the restart.
    """

    arguments: Sequence[str]
    description: str


class Limits(NamedTuple):
    """Limits for the processes of a job.

    Attributes:
        max_workers: number of workers that can be in the job at once.
        restarts: number of times in a row that a process is restarted.
        grace_s: time that workers have to save after a stop signal.
        threads: compute threads of each process.
    """

    max_workers: int
    restarts: int
    grace_s: float
    threads: int


class _RunOptions(Protocol):
    """The section `run` of a YAML job or of a script."""

    @property
    def workers(self) -> int: ...
    @property
    def max_workers(self) -> int: ...
    @property
    def restarts(self) -> int: ...
    @property
    def grace_s(self) -> float: ...


def limits_of(options: _RunOptions, threads: int) -> Limits:
    """Return the limits that the options of a run set."""
    return Limits(max(options.workers, options.max_workers), options.restarts, options.grace_s, threads)


class LivenessReports(Protocol):
    """The running processes of this host, and when those of other hosts were last reported to run."""

    def find_local(self) -> list[str]: ...

    def write_remote(self, reported_at: Mapping[str, float]) -> None: ...


@dataclass(frozen=True, kw_only=True)
class JobSpec(ABC):
    """A job that a supervisor can run. A size is 0 if only the workers know it, as with a script.

    Attributes:
        directory: gets the logs and events, and the summary of the last worker.
        method_traits: how the processes of the exchange method are started and restarted.
        workers: number of workers with which the job starts.
        resume: whether the workers continue from checkpoints.
        accelerators: whether the workers may use accelerators, whose drivers do not work in a forked process.
        steps: steps of each worker if all are equally fast.
        samples: samples in one local step.
        parameters: elements of a weight vector.
        shared_memory: bytes that the job needs on this host.
        environment: variables that the processes get in addition to those of the launcher.
    """

    directory: RunDirectory
    method_traits: MethodTraits
    limits: Limits
    workers: int
    resume: bool = False
    accelerators: bool = False
    steps: int = 0
    samples: int = 0
    parameters: int = 0
    shared_memory: int = 0
    environment: Mapping[str, str] = field(default_factory=dict)

    def liveness_reports(self, directory: ShmDirectory) -> LivenessReports | None:
        """Return the reports that the supervisors exchange for their workers, if the workers rely on them."""
        return None

    def known_steps(self) -> int:
        """Return the steps of a worker as the workers have told them, or `steps` until they have."""
        return int(self.directory.read_environment().get("steps", self.steps))

    def known_samples(self) -> float:
        """Return the samples of a local step as the workers have told them, or `samples` until they have."""
        return float(self.directory.read_environment().get("samples_per_step", self.samples))

    @abstractmethod
    def setting(self, name: str) -> str:
        """Return the name under which the user sets a limit, or `checkpoint_every`, for messages."""

    @abstractmethod
    def prepare_directory(self) -> None:
        """Create the run directory, or begin another job in it."""

    @abstractmethod
    def worker_command(self, further_arguments: Sequence[str]) -> Command:
        """Return the command of every worker. Its rank and its job directory are in the environment."""

    def workers_have_started(self) -> None:  # noqa: B027 (only YAML jobs need it)
        """Take note that all workers have joined the job, or that a restarted one has."""

    def fallback(self, output: Sequence[str]) -> Fallback | None:
        """Return how to restart a worker that has failed with these last lines, or None to restart it as it was."""
        return None

    def newest_common_step(self) -> int | None:
        """Return the newest step from which all workers can resume, or None if there is none."""
        return None
