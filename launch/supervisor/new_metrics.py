"""Tails the metrics files of a running job, skipping the records of earlier jobs."""

from __future__ import annotations

import math
from collections import deque
from pathlib import Path
from typing import Any

from gosgd.launch.supervisor.growing_log import GrowingLog
from gosgd.trainers.run_files.run_directory import RunDirectory, timed_objects


class NewMetrics:
    """Reads the metrics records that are appended after this object is created.

    Args:
        workers: number of workers whose training loss is averaged.
    """

    def __init__(self, directory: RunDirectory, workers: int) -> None:
        self._directory = directory
        existing = [path for path in (directory.metrics, *self._files_of_workers()) if path.exists()]
        self._logs = {path: GrowingLog(path, path.stat().st_size) for path in existing}
        self._losses: deque[float] = deque(maxlen=workers)

    def evaluations(self) -> list[dict[str, Any]]:
        """Return the evaluations since the last call."""
        return self._new_lines(self._directory.metrics)

    def training_loss(self) -> float | None:
        """Return the mean loss over the last `workers` records, or None if there are no records yet.

        Averaging each worker's last record instead would include stale losses from failed workers.
        """
        lines = [line for path in self._files_of_workers() for line in self._new_lines(path) if "loss" in line]
        for line in sorted(lines, key=lambda line: line["time"]):
            self._losses.append(math.nan if line["loss"] is None else line["loss"])
        return sum(self._losses) / len(self._losses) if self._losses else None

    def _files_of_workers(self) -> list[Path]:
        return list(self._directory.path.glob("workers/*/metrics.jsonl"))

    def _new_lines(self, path: Path) -> list[dict[str, Any]]:
        lines = self._logs.setdefault(path, GrowingLog(path)).new_lines()
        return list(timed_objects("\n".join(lines)))
