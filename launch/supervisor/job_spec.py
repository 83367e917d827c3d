"""What the process supervisor needs to know to run a job: the worker command, world size and restart limits."""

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


class RestartFallback(NamedTuple):
    """Extra arguments for restarting a failed worker, intended to avoid the same failure."""

    arguments: Sequence[str]  # appended to the worker's command on all later starts
    description: str  # tells the user what the extra arguments change, in the log line that announces the restart


class ProcessLimits(NamedTuple):
    max_workers: int
    restarts: int  # maximum number of consecutive restarts per process
    grace_s: float  # time allowed for workers to save a checkpoint after a stop signal
    threads: int  # intra-op threads per process


class _RunOptions(Protocol):
    """The fields of the `run` config section that YAML jobs and user scripts have in common."""

    @property
    def workers(self) -> int: ...
    @property
    def max_workers(self) -> int: ...
    @property
    def restarts(self) -> int: ...
    @property
    def grace_s(self) -> float: ...


def limits_from_options(options: _RunOptions, threads: int) -> ProcessLimits:
    return ProcessLimits(max(options.workers, options.max_workers), options.restarts, options.grace_s, threads)


class LivenessReports(Protocol):
    """Lists this host's live processes, and records when remote processes were last reported alive."""

    def list_local_processes(self) -> list[str]: ...

    def record_remote_liveness(self, reported_at: Mapping[str, float]) -> None: ...


@dataclass(frozen=True, kw_only=True)
class JobSpec(ABC):
    """Describes how to start a job's workers. Step, sample, parameter and byte counts are 0 if not yet known."""

    directory: RunDirectory
    method_traits: MethodTraits  # properties of the distributed algorithm, such as how it recovers from a failure
    limits: ProcessLimits
    workers: int  # initial world size
    resume: bool = False
    accelerators: bool = False  # whether the workers may use GPUs, in which case they cannot be forked
    steps: int = 0  # planned steps per worker, on average (faster asynchronous workers take more)
    samples: int = 0  # samples per worker and step
    parameters: int = 0  # number of elements in the flat weight vector
    shared_memory: int = 0  # bytes of shared memory needed on this host
    environment: Mapping[str, str] = field(default_factory=dict)  # extra environment variables for the job's processes
    held_out: str = "test"  # name of the split that the job evaluates on

    def liveness_reports(self, directory: ShmDirectory) -> LivenessReports | None:
        """Return an object that tells other hosts which local processes are alive, or None if the job needs none."""
        return None

    def planned_steps(self) -> int:
        """Return the planned steps per worker, preferring the value that running workers saved over `self.steps`."""
        return int(self.directory.read_environment().get("steps", self.steps))

    def samples_per_local_step(self) -> float:
        """Return the samples in one worker's step, preferring the value that workers saved over `self.samples`."""
        return float(self.directory.read_environment().get("samples_per_step", self.samples))

    @abstractmethod
    def setting(self, name: str) -> str:
        """Return how users spell an option, for messages. For example, "restarts" is `run.restarts` in a YAML job."""

    @abstractmethod
    def prepare_directory(self) -> None:
        """Create the run directory, or prepare an existing directory for a new job."""

    @abstractmethod
    def worker_command(self, extra_arguments: Sequence[str]) -> Command:
        """Return the command that all workers run. The rank and shared-memory directory come from the environment."""

    def on_workers_started(self) -> None:  # noqa: B027 (overriding is optional)
        """Called once all workers have joined the job, and again whenever a restarted worker rejoins."""

    def complete_results(self) -> None:  # noqa: B027 (overriding is optional)
        """Add to the summary of a finished job whatever the launcher computes after the workers have ended."""

    def fallback(self, output: Sequence[str]) -> RestartFallback | None:
        """Given a failed worker's stderr, return extra arguments that may avoid the failure on restart, or None."""
        return None

    def checkpoints_early(self) -> bool:
        """Return whether a job without checkpoints has trained for only about a minute, however long it has run."""
        return False

    def runs_script(self) -> bool:
        """Return whether the workers run a program of the user, and not gosgd's trainer or a loop."""
        return True

    def has_checkpoints(self) -> bool:
        """Return whether all workers could resume the job from disk, with their optimizers and their data."""
        return False

    def latest_checkpoint_step(self) -> int | None:
        """Return the latest step at which every worker has a checkpoint, or None if there is no such step."""
        return None
