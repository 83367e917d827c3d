"""Training step of a worker that computes a part of one common batch, as with `balanced_sync`."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.gossip.methods.balanced_sync.exchange import BalancedSync, Part
from gosgd.gossip.methods.balanced_sync.membership import StoppedError
from gosgd.regularizers import Regularizer
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Batches
from gosgd.trainers.data.batch import Batch, map_tensors, targets_of
from gosgd.trainers.local_step.regularizer_setup import keeping_exchanged_tensors
from gosgd.trainers.local_step.train_step import LocalTrainer
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.profiling import Profile

_FEWEST_WITH_BATCH_NORM, _ENOUGH_WITH_BATCH_NORM = 2, 4
"""Samples of a pass. One sample has no variance, and the statistics of two or three are poor."""


def _smallest_pass(model: nn.Module, regularizers: Sequence[Regularizer], equal_part: int) -> int:
    """Return the fewest samples that a pass may have, if each worker has `equal_part` of them with an equal split."""
    smallest = max([1, *(regularizer.smallest_batch for regularizer in regularizers)])
    if not any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in model.modules()):
        return smallest
    wanted = min(_ENOUGH_WITH_BATCH_NORM, equal_part)  # more would leave some of equally fast workers idle
    return max(smallest, wanted, _FEWEST_WITH_BATCH_NORM)


class BalancedTrainer(LocalTrainer):
    """Makes the steps of one process with the whole batch, together with the other workers.

    Args:
        batches: the whole batches, which are the same on all workers.
        largest_pass: the batch size of one worker.
    """

    def __init__(
        self,
        exchange: BalancedSync,
        run: RunConfig,
        model: nn.Module,
        batches: Batches,
        largest_pass: int,
        regularizers: Sequence[Regularizer],
        profile: Profile,
        task: Task,
    ) -> None:
        super().__init__(run, model, model, batches, exchange.flat.vector.device, regularizers, profile, task)
        self._exchange = exchange
        self._largest_pass = largest_pass
        self._smallest_pass = _smallest_pass(model, regularizers, round(self.samples_per_step))
        # If samples count unequally, as with tokens, the weight of a part depends on the whole batch.
        has_padding = any(regularizer.has_seen_mask for regularizer in regularizers)
        self._parts = batches.open_parts() if task.weighs_samples_equally() and not has_padding else None
        self._statistics = [total for regularizer in regularizers for total in regularizer.collect_over_passes()]
        self._batch_step: int | None = None
        self._batch: Batch = None
        self._weight: int | Tensor = batches.batch_size
        self._restored_step: int | None = None
        self._restored_regularizers: list[dict[str, Any]] = []
        self._precision.prepare()  # a worker without samples makes no backward pass
        exchange.share(self._precision, *regularizers)

    @property
    def samples_per_step(self) -> float:
        """Samples of a step, divided by the number of workers with which the job began."""
        return self.batches.batch_size / self._exchange.job.workers

    def begin(self) -> None:
        """Take back this worker's regularizer state, such as a critic, which joining has replaced with a peer's."""
        if self._restored_step == self._exchange.steps:
            with keeping_exchanged_tensors(self.run, self.bare, self.regularizers):
                self._restore_regularizers(self._restored_regularizers)
        self._restored_regularizers = []

    def step(self, step: int) -> None:
        """Update the weights once. The position is that of the exchange, which skips ahead after a long absence."""
        self.profile.begin()
        self._exchange.compute_gradient(
            self._backward,
            self._load,
            largest_pass=self._largest_pass,
            smallest_pass=self._smallest_pass,
            totals=self._statistics,
        )
        for regularizer in self.regularizers:
            regularizer.end_passes()
        self.learning_rate.set(self._exchange.steps)
        with self.profile.range("optimizer"):
            self._update()
        self._data_wait.end_step()

    def end(self) -> None:
        """End the loader processes."""
        if self._parts is not None:
            self._parts.close()

    def _load(self, step: int) -> int:
        """Prepare the batch of a step, and return its number of samples."""
        if step >= self.steps:  # the state of the last step has come from another worker's checkpoint
            raise StoppedError("the other workers have taken the last step")
        if step != self._batch_step:
            with self.profile.range("data"), self._data_wait.measure():
                if self._parts is None:
                    self._load_whole_batch(step)
                else:
                    self._parts.begin(step)
            self._batch_step = step
        return self.batches.batch_size if self._parts else len(targets_of(self._batch))

    def _load_whole_batch(self, step: int) -> None:
        if step - 1 != self._batch_step:
            self.batches.seek(step)
        self._batch = next(self.batches)
        self._measure_lengths([self._batch])
        weight = self.task.weight(self._batch)
        self._weight = torch.where(weight > 0, weight, 1) if isinstance(weight, Tensor) else weight

    def _backward(self, part: Part) -> None:
        if self._parts is None:
            batch = map_tensors(lambda tensor: tensor[part.samples], self._batch)
        else:
            with self._data_wait.measure():
                batch = self._parts.part(part.samples.start, part.samples.stop)
            if self._parts.missed:  # otherwise a change of the split would look like a change of speed
                self._exchange.skip_measurement()
        shares = [regularizer.share_of(part.samples.start, part.fraction) for regularizer in self.regularizers]
        self._accumulate_gradient(batch, self._weight, shares)

    def state_dict(self) -> dict[str, Any]:
        """State as of the last update. The batch of the next step may have been loaded already."""
        step = self._exchange.steps
        return super().state_dict() | {"batches": dict(self.batches.position_of(step)), "balanced_step": step}

    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        """Restore a checkpoint, and keep its regularizers for `begin` if this worker and this method wrote it."""
        super().load_state_dict(state, optimizer, own)
        self._restored_step = state.get("balanced_step") if own else None
        self._restored_regularizers = copy.deepcopy([regularizer.state_dict() for regularizer in self.regularizers])
