"""`worker.batches` under `balanced_sync`, where each worker loads only its parts of one global batch per step."""

import dataclasses
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch

from gosgd.gossip.methods.balanced_sync.exchange import Part
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.trainers.data.augmentation import Augment, Crops
from gosgd.trainers.data.batch import to_device
from gosgd.trainers.data.batch_parts import BatchSliceKey, BatchSliceLoader
from gosgd.trainers.data.custom.custom_dataloader import has_standard_sampler
from gosgd.trainers.data.map_style_dataset import TrainingBatchSlices, load_batches
from gosgd.trainers.data.sampling.loader_process import init_worker
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.loop.batches import BatchOptions, LoopBatches, as_loader, given_batch_size, has_whole_sampler
from gosgd.utils.errors import UserError


class GlobalBatches(LoopBatches):
    """Yields one batch in each iteration of `worker.micro_batches`."""

    def __init__(self, data: Any, options: BatchOptions, run: RunConfig, workers: int, device: torch.device) -> None:
        loader, accumulation = as_loader("worker.batches", data, options), run.train.grad_accum_steps
        has_index = has_standard_sampler(loader) and has_whole_sampler(loader)
        if not has_index or options.partition is not None or options.batches_per_step != accumulation:
            raise UserError(
                "worker.batches: got a stream, a custom sampler, partition or batches_per_step, expected none with"
                " balanced_sync, in which any worker may compute any sample; use fully_sync"
            )
        batch_size = given_batch_size(loader, options) * run.train.batch_multiplier
        self._global_size: int = get_method_options(run).batch_size or workers * batch_size * accumulation
        spec = SamplerSpec(0, 1, run.seed, 0, run.train.sampling)
        super().__init__(data, options.model_copy(update={"batches_per_step": 1}), spec, 0, device, Shard())
        self._global_order, self.batch_size = self._order(spec), batch_size
        self._step: int | None = None
        self._part: Part | None = None
        # Only the loop's collate_fn knows the layout of a batch, so prefetched samples are selected before it runs.
        samples = TrainingBatchSlices(
            dataclasses.replace(self._source, collate=list), Crops((), Augment()), self._global_order
        )

        def prefetch(keys: Iterator[BatchSliceKey]) -> Iterator[Any]:
            initialize = partial(init_worker, loader.worker_init_fn, loader.dataset)
            return load_batches(samples, keys, loader.num_workers, False, initialize)

        self.slice_loader: BatchSliceLoader = BatchSliceLoader(
            self._global_size, samples.__getitem__, prefetch if loader.num_workers else None, list.__getitem__
        )

    def _stream_batch_size(self, multiplier: int) -> int:
        return self._global_size

    def start(self, generation: int) -> None:
        """Keep the order, which is that of all workers also after a restart."""

    def load_global_batch(self, step: int) -> int:
        if step != self._step:
            self._step = step
            self.stream.seek(step + 1)  # for a checkpoint that another method resumes
            with self.measure_wait():
                self.slice_loader.begin(step)
        return len(self._global_order.batch(step % self._global_order.steps))

    def select(self, part: Part) -> float:
        self._part = part
        return part.fraction

    def __next__(self) -> Any:
        part, self._part = self._part, None
        if part is None:
            raise UserError(
                "got next(batches) outside worker.micro_batches(), or twice in one of its iterations, expected one call"
                " in each, because balanced_sync chooses the samples; move the call there, or use fully_sync"
            )
        with self.measure_wait():
            samples = self.slice_loader.part(part.samples.start, part.samples.stop)
            self.samples += len(samples)
            return to_device(self.loader.collate_fn(samples), self._device)
