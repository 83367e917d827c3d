"""Training step for `balanced_sync`, in which each worker computes a slice of one global batch."""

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
from gosgd.trainers.data.batch import Batch, get_targets, map_tensors
from gosgd.trainers.local_step.regularizer_setup import preserve_exchanged_tensors
from gosgd.trainers.local_step.train_step import LocalTrainer
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.profiling import StepProfiler

_MIN_BATCH_NORM_SAMPLES, _PREFERRED_BATCH_NORM_SAMPLES = 2, 4
"""Minimum micro-batch sizes with batch norm: one sample has no variance, and two or three give poor statistics."""


def _min_micro_batch_size(model: nn.Module, regularizers: Sequence[Regularizer], even_split_size: int) -> int:
    """Return the minimum micro-batch size. `even_split_size` is the per-worker batch size under an even split."""
    min_size = max([1, *(regularizer.smallest_batch for regularizer in regularizers)])
    if not any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in model.modules()):
        return min_size
    preferred = min(_PREFERRED_BATCH_NORM_SAMPLES, even_split_size)  # a larger minimum would leave some workers idle
    return max(min_size, preferred, _MIN_BATCH_NORM_SAMPLES)


class BalancedTrainer(LocalTrainer):
    """Splits each global batch among the workers, reproducing single-process training on the full batch.

    Args:
        batches: global batches, which are identical on all workers.
        largest_pass: maximum micro-batch size, which is the configured per-worker batch size.
    """

    def __init__(
        self,
        exchange: BalancedSync,
        run: RunConfig,
        model: nn.Module,
        batches: Batches,
        largest_pass: int,
        regularizers: Sequence[Regularizer],
        profile: StepProfiler,
        task: Task,
    ) -> None:
        super().__init__(run, model, model, batches, exchange.flat.vector.device, regularizers, profile, task)
        self._exchange = exchange
        self._recorder = exchange.job.clock.recorder
        self._max_micro_batch_size = largest_pass
        self._min_micro_batch_size = _min_micro_batch_size(model, regularizers, round(self.samples_per_step))
        # Load only this worker's slice of the batch, unless normalizing the loss requires counting the tokens or class
        # weights of the whole batch.
        has_padding = any(regularizer.has_seen_mask for regularizer in regularizers)
        self._slice_loader = batches.open_slice_loader() if task.weighs_samples_equally() and not has_padding else None
        self._regularizer_statistics = [
            total for regularizer in regularizers for total in regularizer.collect_over_passes()
        ]
        self._loaded_step: int | None = None
        self._batch: Batch = None
        self._global_batch_weight: int | Tensor = batches.batch_size
        self._restored_step: int | None = None
        self._saved_regularizer_states: list[dict[str, Any]] = []
        self._precision.prepare()  # initialize GradScaler now, since a worker with no samples never calls backward
        exchange.share(self._precision, *regularizers)

    @property
    def samples_per_step(self) -> float:
        """Global batch size divided by the initial world size."""
        return self.batches.batch_size / self._exchange.job.workers

    def begin(self) -> None:
        """Restore this worker's regularizer statistics from its checkpoint, as the initial sync copied a peer's."""
        if self._restored_step == self._exchange.steps:
            with preserve_exchanged_tensors(self.run, self.bare_model, self.regularizers):
                self._restore_regularizers(self._saved_regularizer_states)
        self._saved_regularizer_states = []

    def step(self, step: int) -> None:
        """Take one optimizer step. Ignores `step`, which is outdated if this worker rejoins its peers mid-call."""
        self.profile.begin()
        self._recorder.switch("exchange")  # except in the two callbacks
        self._exchange.compute_gradient(
            self._forward_backward,
            self._load_batch,
            largest_pass=self._max_micro_batch_size,
            smallest_pass=self._min_micro_batch_size,
            totals=self._regularizer_statistics,
        )
        self._recorder.switch("compute")
        for regularizer in self.regularizers:
            regularizer.end_passes()
        self._unfrozen_layers.add_new()
        self.learning_rate.set(self._schedule_position(self._exchange.steps))
        with self.profile.range("optimizer"):
            self._clip_and_step()
        self._data_wait.end_step()

    def end(self) -> None:
        """Shut down the DataLoader workers."""
        super().end()
        if self._slice_loader is not None:
            self._slice_loader.close()

    def _load_batch(self, step: int) -> int:
        """Prepare the batch of a step, and return its number of samples."""
        if step >= self.steps:  # this worker rejoined after its peers had finished training
            raise StoppedError("the other workers have taken the last step")
        if step != self._loaded_step:
            with self.profile.range("data"), self._data_wait.measure():
                if self._slice_loader is None:
                    self._load_whole_batch(step)
                else:
                    self._slice_loader.begin(step)
            self._loaded_step = step
        return self.batches.batch_size if self._slice_loader else len(get_targets(self._batch))

    def _load_whole_batch(self, step: int) -> None:
        if step - 1 != self._loaded_step:
            self.batches.seek(step)
        self._batch = next(self.batches)
        self._update_mean_seq_len([self._batch])
        total_weight = self.task.weight(self._batch)
        self._global_batch_weight = (
            torch.where(total_weight > 0, total_weight, 1) if isinstance(total_weight, Tensor) else total_weight
        )

    def _forward_backward(self, part: Part) -> None:
        if self._slice_loader is None:
            batch = map_tensors(lambda tensor: tensor[part.samples], self._batch)
        else:
            with self._data_wait.measure():
                batch = self._slice_loader.part(part.samples.start, part.samples.stop)
            if self._slice_loader.prefetch_missed:  # a one-off loading delay must not mark this worker as slow
                self._exchange.skip_measurement()
        penalty_weights = [regularizer.share_of(part.samples.start, part.fraction) for regularizer in self.regularizers]
        with self._recorder.during("compute"):
            self._accumulate_gradient(batch, self._global_batch_weight, penalty_weights)

    def state_dict(self) -> dict[str, Any]:
        """Return the state after the last optimizer step, with the data position excluding any prefetched batch."""
        step = self._exchange.steps
        return super().state_dict() | {"batches": dict(self.batches.position_of(step)), "balanced_step": step}

    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        """Restore a checkpoint. Back up the regularizer state, because the initial sync with peers overwrites it."""
        super().load_state_dict(state, optimizer, own)
        self._restored_step = state.get("balanced_step") if own else None
        self._saved_regularizer_states = copy.deepcopy([regularizer.state_dict() for regularizer in self.regularizers])
