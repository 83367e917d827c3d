"""The part of a job's configuration that the worker's services read."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from gosgd.gossip.runtime.job import Job
from gosgd.trainers.monitor_options import MonitorOptions
from gosgd.trainers.run_files.loggers import Metrics
from gosgd.trainers.run_options import RunOptions


@dataclass(frozen=True)
class WorkerOptions:
    name: str
    method: str
    run: RunOptions
    stop: Literal["each", "total"]
    monitor: MonitorOptions | None
    processes: int  # per worker
    open_metrics: Callable[[Path, str, bool], Metrics]  # takes the file, the series, and whether this process logs
    describe_devices: Callable[[Job, str], dict[str, str | list[str]]]
