"""Configuration of a job that runs a user's script, as it is stored in the run directory."""

from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator

from gosgd.configs.schema_base import Config, Field
from gosgd.utils.checks import check_names

Steps = Literal["auto", "equal", "by-speed"]
BALANCED = "balanced_sync"
HOST_MEMORY = "--host-memory"
"""The command-line flag that makes a worker store its messages in host memory."""


class Script(Config):
    """The program that every worker runs.

    Attributes:
        path: the script's file, or the name of a module.
        is_module: whether `path` names a module, as with `python -m`.
        arguments: the script's command-line arguments.
    """

    path: str
    is_module: bool = False
    arguments: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The file name without its suffix, or the last component of the module name."""
        return self.path.rpartition(".")[2] if self.is_module else Path(self.path).stem


class ScriptOptions(Config):
    """Options of `gosgd run`.

    Attributes:
        dir: run directory.
        workers: number of workers with which the job starts.
        max_workers: maximum number of workers in the job at the same time.
        restarts: maximum number of consecutive restarts of a worker.
        grace_s: seconds that workers have to save and exit after a stop signal.
        log_every: number of local steps between metrics records.
        checkpoint_every_s: seconds between checkpoints of the consensus model; 0: only at the end.
        wait_for_restart_s: seconds that `balanced_sync` waits for a failed rank. By default, it waits until the restart
            has made no progress for two minutes.
        steps: whether fast workers take more steps; `auto` allows it where it is known to be safe.
        group_size: number of processes per worker, which average their gradients with DDP.
        exchange: `method` and its options, used if the script does not set them.
        allow: names of the checks that should not stop this job.
    """

    dir: str
    workers: int = Field(ge=1)
    max_workers: int = Field(default=64, ge=1, le=1024)
    restarts: int = Field(default=3, ge=0)
    grace_s: float = Field(default=30.0, gt=0)
    log_every: int = Field(default=50, ge=1)
    checkpoint_every_s: float = Field(default=600.0, ge=0)
    wait_for_restart_s: float | None = Field(default=None, ge=0, allow_inf_nan=True)
    steps: Steps = "auto"
    group_size: int = Field(default=1, ge=1)
    exchange: dict[str, Any] = Field(default_factory=dict)
    allow: Annotated[list[str], BeforeValidator(check_names)] = Field(default_factory=list)


class ScriptRun(Config):
    """The configuration of a `gosgd run` job."""

    name: str
    script: Script
    run: ScriptOptions


class SharedSettings(Config):
    """The settings that a joining host takes from the running job."""

    script: Script
    steps: Steps
    group_size: int
    exchange: dict[str, Any]
    allow: list[str]

    @classmethod
    def of_run(cls, run: ScriptRun) -> SharedSettings:
        return cls(script=run.script, **run.run.model_dump(include=cls.model_fields.keys() - {"script"}))
