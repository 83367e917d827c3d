"""What the supervisor needs to know of a job: its commands, its size and its limits.

`YamlPlan` describes a YAML job in this way. Any other program that joins the job directory can be described likewise.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from typing_extensions import Self

from gosgd.gossip.lifecycle.supervision import Supervision
from gosgd.trainers.run.run_directory import RunDirectory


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
    def max_workers(self) -> int: ...
    @property
    def restarts(self) -> int: ...
    @property
    def grace_s(self) -> float: ...


def limits_of(options: _RunOptions, threads: int) -> Limits:
    """Return the limits that the options of a run set."""
    return Limits(options.max_workers, options.restarts, options.grace_s, threads)


class JobSpec(Protocol):
    """A job that a supervisor can run."""

    @property
    def directory(self) -> RunDirectory:
        """The run directory, which gets the logs and events, and in which the last worker writes the summary."""

    @property
    def supervision(self) -> Supervision:
        """How the processes of the exchange method are started and restarted."""

    @property
    def limits(self) -> Limits:
        """The limits for the processes."""

    @property
    def workers(self) -> int:
        """The number of workers with which the job starts."""

    @property
    def steps(self) -> int:
        """The steps of each worker if all are equally fast."""

    @property
    def samples(self) -> int:
        """The samples in one local step."""

    @property
    def parameters(self) -> int:
        """The number of weights in the final model."""

    @property
    def shared_memory(self) -> int:
        """The bytes of shared memory that the job needs on this host, or 0 if only its workers know them."""

    @property
    def accelerators(self) -> bool:
        """Whether the workers may use accelerators. Their drivers do not work in a forked process."""

    def setting(self, name: str) -> str:
        """Return the name under which the user sets a limit, or `checkpoint_every`, for messages."""

    def prepare_directory(self) -> None:
        """Create the run directory, or begin another job in it."""

    def worker_command(self, further_arguments: Sequence[str]) -> Command:
        """Return the command of every worker. Its rank and its job directory are in the environment."""

    def fallback(self, output: Sequence[str]) -> Fallback | None:
        """Return how to restart a worker that has failed with these last lines, or None to restart it as it was."""

    def newest_common_step(self) -> int | None:
        """Return the newest step from which all workers can resume, or None if there is none."""

    def resumed(self) -> Self:
        """Return the job that continues this one from its checkpoints."""
