"""Tails the metrics files of a running job, skipping the lines that were written before it started or resumed."""

import math
from collections import deque
from pathlib import Path
from typing import Any

from gosgd.launch.supervisor.growing_log import LogTailer
from gosgd.trainers.run_files.run_directory import RunDirectory, parse_timestamped_records


class MetricsTailer:
    """Reads the metrics records that are appended after this object is created.

    Args:
        workers: number of workers whose training loss is averaged.
    """

    def __init__(self, directory: RunDirectory, workers: int) -> None:
        self._directory = directory
        existing_files = [path for path in (directory.metrics, *self._worker_metrics_files()) if path.exists()]
        self._tailers = {path: LogTailer(path, path.stat().st_size) for path in existing_files}
        self._recent_losses: deque[float] = deque(maxlen=workers)
        self.simulated_seconds: float | None = None  # of the last record that was read

    def evaluations(self) -> list[dict[str, Any]]:
        """Return the evaluation results that were logged since the last call."""
        return self._new_records(self._directory.metrics)

    def training_loss(self) -> float | None:
        """Return the mean of the N most recently logged losses, where N is the worker count, or None if there are none.

        Averaging each worker's last record instead would include stale losses from failed workers.
        """
        lines = [line for path in self._worker_metrics_files() for line in self._new_records(path) if "loss" in line]
        for line in sorted(lines, key=lambda line: line["time"]):
            self._recent_losses.append(math.nan if line["loss"] is None else line["loss"])
        return sum(self._recent_losses) / len(self._recent_losses) if self._recent_losses else None

    def _worker_metrics_files(self) -> list[Path]:
        return list(self._directory.path.glob("workers/*/metrics.jsonl"))

    def _new_records(self, path: Path) -> list[dict[str, Any]]:
        lines = self._tailers.setdefault(path, LogTailer(path)).new_lines()
        records = list(parse_timestamped_records("\n".join(lines)))
        if records:
            self.simulated_seconds = records[-1].get("simulated_seconds")
        return records
