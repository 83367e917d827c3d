"""What evaluations have found so far, which passes to another worker if the one that evaluates dies."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from gosgd.configs.support.atomic_files import write_atomically


class EvaluationHistory:
    """State of a trainer that evaluations change: the best model, patience of early stopping, and learning rates.

    Args:
        folder: the job directory, which only this user can enter and which ends with the job.

    Attributes:
        step: of the newest evaluation that this worker knows of.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / "evaluation-history"
        self._known: tuple[int, int] | None = None
        self.step = -1

    def write(self, step: int, state: dict[str, Any]) -> None:
        """Replace the state, after an evaluation by this worker."""
        write_atomically(self._path, lambda draft: torch.save((step, state), draft), flush=False)
        self.step = step
        self._known = self._version()

    def read_news(self, device: torch.device) -> dict[str, Any] | None:
        """Return the state if another worker has changed it since the last call. This is cheap enough for each step."""
        version = self._version()
        if version in (None, self._known):
            return None
        self._known = version
        state: dict[str, Any]
        self.step, state = torch.load(self._path, map_location=device, weights_only=False)
        return state

    def _version(self) -> tuple[int, int] | None:
        try:
            status = self._path.stat()
        except FileNotFoundError:
            return None
        return status.st_ino, status.st_mtime_ns
