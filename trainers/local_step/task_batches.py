"""The built-in trainer's micro-batches, weighted so that their gradients add up to that of one large batch."""

from collections import deque
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gosgd.gossip.methods.balanced_sync.exchange import Part
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.regularizers import Regularizer
from gosgd.trainers.config import RunConfig, get_method_traits
from gosgd.trainers.data.base import Batches
from gosgd.trainers.data.batch import Batch, batch_chunk, get_targets, map_tensors
from gosgd.trainers.data.batch_parts import batch_rows
from gosgd.trainers.data.step_batches import StepBatches
from gosgd.trainers.tasks import Task
from gosgd.utils.errors import UserError

_MAX_SKIPPED_BATCHES = 1000
"""Training fails after this many consecutive batches that cannot be split evenly among a worker's processes."""


def channels_last(tensor: Tensor) -> Tensor:
    return tensor.contiguous(memory_format=torch.channels_last) if tensor.ndim == 4 else tensor


def loaded_per_step(run: RunConfig) -> int:
    """Return the number of batches loaded per optimizer step."""
    return 1 if get_method_traits(run).divides_batches else run.train.grad_accum_steps


def step_count(run: RunConfig, batches: Batches) -> int:
    """Return the training duration in optimizer steps per worker, from `train.steps` or `train.epochs`."""
    if run.train.steps is not None:
        return run.train.steps
    assert run.train.epochs is not None
    return max(1, round(run.train.epochs * batches.job_epoch / loaded_per_step(run)))


class TaskBatches(StepBatches):
    """Loads all micro-batches of a step at once, because their weights depend on each other's tokens or classes.

    Args:
        open_stream: returns the worker's batches for its restart count.
        shard: this process's position in the worker's DDP or FSDP2 group, which splits every batch among its processes.

    Attributes:
        penalty_weights: the share of the current batch in each regularizer's penalty.
    """

    def __init__(
        self,
        run: RunConfig,
        task: Task,
        regularizers: Sequence[Regularizer],
        open_stream: Callable[[int], Batches],
        batch_size: int,
        shard: Shard,
    ) -> None:
        self._run, self.task, self._regularizers, self._shard = run, task, regularizers, shard
        self._open_stream, self.batch_size = open_stream, batch_size
        self.batches_per_step = loaded_per_step(run)
        self.penalty_weights = [1 / self.batches_per_step] * len(regularizers)
        self._ready: deque[Batch] = deque()
        self._mean_seq_len: Tensor | None = None
        self._loaded_step: int | None = None
        self._open(0)

    def _open(self, generation: int) -> None:
        self.stream, shard = self._open_stream(generation), self._shard
        # A process loads only its slice, unless the loss needs the tokens or class weights of the whole batch.
        can_slice = self.task.weighs_samples_equally()
        self._loads_slice = shard.count > 1 and can_slice and self.stream.restrict_to_slice(shard.index, shard.count)
        has_padding = any(regularizer.has_seen_mask for regularizer in self._regularizers)
        if get_method_traits(self._run).divides_batches and can_slice and not has_padding:
            self.slice_loader = self.stream.open_slice_loader()

    @property
    def steps_per_epoch(self) -> float:
        return self.stream.job_epoch / self.batches_per_step

    def steps_in(self, epochs: float) -> int:
        return step_count(self._run, self.stream)

    def start(self, generation: int) -> None:
        if generation:
            earlier = self.stream
            self._open(generation)
            if self._run.train.epochs is not None:
                self.stream.job_epoch = earlier.job_epoch

    def __next__(self) -> Batch:
        batch = self._ready.popleft()
        self.samples += len(get_targets(batch)) * self._shard.count
        return map_tensors(channels_last, batch) if self._run.train.channels_last else batch

    def mask_padding(self, batch: Batch) -> None:
        """Let the regularizers leave out the padding of the next forward pass."""
        if self._regularizers and (mask := self.task.token_mask(batch)) is not None:
            relative_length = None if self._mean_seq_len is None else mask.sum() / len(mask) / self._mean_seq_len
            for regularizer in self._regularizers:
                regularizer.set_mask(mask, relative_length)

    def weigh(self, count: int) -> Sequence[float | Tensor]:
        shard = self._shard
        with self.measure_wait():
            batches = [self._next_divisible() for _ in range(count)]
            self._update_mean_seq_len(batches)
            if count * shard.count == 1:
                self._ready = deque(batches)
                return [1]
            total_weight = sum(map(self.task.weight, batches))
        if self._loads_slice:
            total_weight *= shard.count
        elif shard.count > 1:
            batches = [batch_chunk(batch, shard.index, shard.count) for batch in batches]
        self._ready = deque(batches)
        return [shard.count * self.task.weight(batch) / total_weight for batch in batches]  # DDP takes the mean

    def _next_divisible(self) -> Batch:
        processes = self._shard.count
        for _ in range(_MAX_SKIPPED_BATCHES):
            batch = next(self.stream)
            if self._loads_slice or len(get_targets(batch)) % processes == 0:
                return batch
        raise UserError(
            f"got batches of {len(get_targets(batch))} samples, expected multiples of"
            f" train.{self._run.train.processes_key} = {processes}, because each batch is split evenly among the"
            " processes; change the batch size"
        )

    def _update_mean_seq_len(self, batches: Sequence[Batch]) -> None:
        """Store the mean sequence length over all micro-batches, so that each normalizes its penalties the same way."""
        masks = map(self.task.token_mask, batches if self._regularizers else ())
        lengths = [mask.sum(1) for mask in masks if mask is not None]
        self._mean_seq_len = torch.cat(lengths).float().mean().clamp_min(1) if lengths else None

    def load_global_batch(self, step: int) -> int:
        if step != self._loaded_step:
            with self.measure_wait():
                if self.slice_loader is None:
                    self._load_whole_batch(step)
                else:
                    self.slice_loader.begin(step)
                    self._total_weight: int | Tensor = self.stream.batch_size
            self._loaded_step = step
        return self.stream.batch_size if self.slice_loader else len(get_targets(self._whole_batch))

    def _load_whole_batch(self, step: int) -> None:
        if step - 1 != self._loaded_step:
            self.stream.seek(step)
        self._whole_batch = next(self.stream)
        self._update_mean_seq_len([self._whole_batch])
        total = self.task.weight(self._whole_batch)
        self._total_weight = torch.where(total > 0, total, 1) if isinstance(total, Tensor) else total

    def select(self, part: Part) -> float | Tensor:
        if self.slice_loader is None:
            batch = batch_rows(self._whole_batch, part.samples)
        else:
            with self.measure_wait():
                batch = self.slice_loader.part(part.samples.start, part.samples.stop)
        self._ready = deque([batch])
        self.penalty_weights = [one.share_of(part.samples.start, part.fraction) for one in self._regularizers]
        return self.task.weight(batch) / self._total_weight
