"""Spares a restarted script the loading of the batches that it repeats."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

from gosgd.trainers.user_scripts.division.divided_pass import DividedPass, Piece
from gosgd.trainers.user_scripts.division.training_batches import TrainingBatches


class StandInBatches:
    """Gives the loop one earlier batch again and again.

    Args:
        batches: returns those of the present training.
        is_far: returns whether the steps that the loop now loads will have no effect.
        smallest_size: returns the smallest size of a batch that the job has shown to work, or 0.
    """

    def __init__(
        self, batches: Callable[[], TrainingBatches], is_far: Callable[[], bool], smallest_size: Callable[[], int]
    ) -> None:
        self._batches = batches
        self._is_far = is_far
        self._smallest_size = smallest_size
        self._kept: tuple[Piece, Any] | None = None

    def follow(self, loader_pass: DividedPass) -> None:
        """Choose the batches of a pass from now on."""
        loader_pass.small_size = lambda: self._smallest_size() if self._replaces(loader_pass) else 0
        loader_pass.choose_batch = lambda load: self._choose(loader_pass, load)

    def _replaces(self, loader_pass: DividedPass) -> bool:
        return self._is_far() and loader_pass in (self._batches().current, self._batches().upcoming)

    def _choose(self, loader_pass: DividedPass, load: Callable[[], Any]) -> Any:
        if not self._replaces(loader_pass):
            return load()
        if self._kept is not None and (batch := loader_pass.stand_in(*self._kept)) is not None:
            return batch
        batch = load()
        piece = loader_pass.last_loaded
        assert piece is not None
        if self._kept is None or (piece.is_stand_in and piece.size < self._kept[0].size):
            self._kept = loader_pass.as_stand_in(batch)
        elif piece.is_stand_in and piece.size == self._kept[0].size:  # the kept output is that of the kept batch
            return copy.deepcopy(self._kept[1])
        return batch

    @property
    def is_any_batch(self) -> bool:
        """Whether an earlier output can answer the present batch. With other targets, its loss would be far off."""
        batches = self._batches()
        return batches.piece is None or batches.piece.is_stand_in or batches.is_stream

    def forget(self) -> None:
        """Free the kept batch."""
        self._kept = None
