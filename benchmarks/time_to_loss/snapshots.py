"""Workers save their weights during a run; the loss of their consensus is computed after it."""

from __future__ import annotations

import time
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.time_to_loss import language_model
from benchmarks.time_to_loss.padding import Padding
from benchmarks.time_to_loss.trial import Outcome, Point, Trial

MARKS = (0.1, 0.25, 0.4, 0.55, 0.7, 0.8, 0.87, 0.94, 1.0)
"""Fractions of the schedule at which snapshots are taken. They are closer where the target is usually reached."""


class Snapshot(NamedTuple):
    """The state of one process.

    Attributes:
        began: time of its first step, on the monotonic clock, which all processes of a machine share.
        taken: time of this snapshot.
        mass: weight in the consensus.
        rho: rate of a gossip worker.
        steps, overruns, seconds, step_s: see `Padding`.
    """

    rank: int
    began: float
    taken: float
    weights: Tensor
    mass: float
    rho: float | None
    steps: int
    overruns: int
    seconds: float
    step_s: float


class Recorder:
    """Saves a snapshot whenever the run passes a mark. Create it just before the first step.

    Args:
        progress: of the run now; a restarted worker omits the earlier marks.
    """

    def __init__(self, folder: Path, rank: int, model: nn.Module, padding: Padding, progress: float) -> None:
        self._folder = folder
        self._rank = rank
        self._model = model
        self._padding = padding
        self._marks = [mark for mark in MARKS if mark > progress]
        self._began = time.monotonic()

    def is_due(self, progress: float) -> bool:
        """Return whether the run has passed the next mark."""
        return bool(self._marks) and progress >= self._marks[0]

    def save(self, mass: float, rho: float | None) -> None:
        """Save the snapshot of the next mark."""
        padding = self._padding
        taken = time.monotonic()
        weights = parameters_to_vector(self._model.parameters()).detach()
        counters = (padding.steps, padding.overruns, padding.seconds, padding.step_s)
        snapshot = Snapshot(self._rank, self._began, taken, weights, mass, rho, *counters)
        unfinished = self._folder / f"{self._rank}.partial"  # the worker may be killed while it writes
        torch.save(snapshot._asdict(), unfinished)
        unfinished.replace(self._folder / f"{self._marks.pop(0)}-{self._rank}.pt")


def evaluate(trial: Trial, folder: Path, kills: int) -> Outcome:
    """Compute the outcome of a finished run. A point of the curve has the time of its latest snapshot."""
    by_mark = {mark: [Snapshot(**torch.load(path)) for path in folder.glob(f"{mark}-*.pt")] for mark in MARKS}
    snapshots = [snapshot for group in by_mark.values() for snapshot in group]
    began = min(snapshot.began for snapshot in snapshots)

    model = language_model.build_model(trial.task, trial.seed).eval()
    batches = list(language_model.load_data(trial.task).test_batches())
    inputs, targets = (torch.cat(parts) for parts in zip(*batches, strict=True))
    curve = []
    for mark, group in by_mark.items():
        masses = torch.tensor([float(snapshot.mass) for snapshot in group])
        consensus = masses / masses.sum() @ torch.stack([snapshot.weights for snapshot in group])
        vector_to_parameters(consensus, model.parameters())
        with torch.no_grad():
            loss = float(language_model.loss_of(model, inputs, targets))
        curve.append(Point(mark, max(snapshot.taken for snapshot in group) - began, loss))

    last_of_processes = {(snapshot.rank, snapshot.began): snapshot for snapshot in snapshots}.values()
    overruns = sum(last.overruns for last in last_of_processes) / sum(last.steps for last in last_of_processes)
    padded_s = sum(last.steps * last.step_s for last in last_of_processes)
    stretch = sum(last.seconds for last in last_of_processes) / padded_s if padded_s else 1.0
    rates = [snapshot.rho for snapshot in snapshots if snapshot.rho is not None]
    return Outcome(curve, overruns, stretch, sum(rates) / len(rates) if rates else None, kills)
