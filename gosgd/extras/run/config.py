"""Configuration of a job that runs a user's script, as it is stored in the run directory."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Literal

from gosgd.configs.schema_base import Config, Field

Steps = Literal["auto", "equal", "by-speed"]
BALANCED = "balanced_sync"
HOST_MEMORY = "--host-memory"
"""Argument of a worker that stores its messages in host memory."""


class Script(Config):
    """The program of every worker.

    Attributes:
        path: the file of the script, or the name of a module.
        is_module: whether `path` names a module, as after `python -m`.
        arguments: the further words of its command line.
    """

    path: str
    is_module: bool = False
    arguments: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The name of the file without its suffix, or the last part of the module's name."""
        return self.path.rpartition(".")[2] if self.is_module else Path(self.path).stem


class ScriptOptions(Config):
    """Options of `gosgd run`.

    Attributes:
        dir: run directory.
        workers: number of workers with which the job starts.
        max_workers: number of workers that can be in the job at once.
        restarts: number of times in a row that a worker is restarted.
        grace_s: seconds that workers have to save and leave after a stop signal.
        log_every: local steps between lines of metrics.
        checkpoint_every_s: seconds between checkpoints of the consensus model; 0: only at the end.
        wait_for_restart_s: time for which the steps of `balanced_sync` wait for a dead rank. By default they wait
            until its restart has not advanced for two minutes.
        steps: whether fast workers make more steps; `auto` does so where it is known to be safe.
        group_size: processes of each worker, which average their gradients with DDP.
        exchange: `method` and its options, for a script that sets none.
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


class ScriptRun(Config):
    """A job of `gosgd run`."""

    name: str
    script: Script
    run: ScriptOptions


class SharedSettings(Config):
    """What a host that joins takes over from the job."""

    script: Script
    steps: Steps
    group_size: int
    exchange: dict[str, Any]

    @classmethod
    def of_run(cls, run: ScriptRun) -> SharedSettings:
        """Return the settings of a run."""
        return cls(script=run.script, steps=run.run.steps, group_size=run.run.group_size, exchange=run.run.exchange)
