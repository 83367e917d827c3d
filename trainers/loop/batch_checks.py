"""Warns if a loop trains on another global batch than it seems to expect, or on the same samples in all processes."""

from __future__ import annotations

import contextlib
import gc
import logging
import math
from collections.abc import Iterator, Sequence
from functools import partial
from statistics import fmean

from torch import Tensor
from torch.utils.data import DataLoader

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import gather, share_with_neighbors
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.loop.batches import LoopBatches
from gosgd.trainers.torch_settings.rng_state import comparable_rng_states

_log = logging.getLogger("gosgd")


class BatchSizing:
    """Infers whether a replicated loop sizes its batches per worker or, as under torchrun, per process.

    A loop that divides by `workers` means the first, and one that divides by `world_size` the second.
    """

    def __init__(self, workers: int, replicas: int) -> None:
        self._workers, self._replicas = workers, replicas
        self._reads: list[str] = []
        self._guesses: list[tuple[bool, int, bool]] = []

    def note_read(self, name: str) -> None:
        if name not in self._reads:
            self._reads.append(name)

    @property
    def reads_world_size(self) -> bool:
        return "world_size" in self._reads

    def guess_per_process(self, is_loader: bool) -> bool:
        is_per_process = self._reads[-1:] == ["world_size"]
        self._guesses.append((is_per_process, len(self._reads), is_loader))
        return is_per_process

    def check_guesses(self) -> None:
        """Warn unless the loop had read exactly one size before `batches`, or shows no sign of a DDP script."""
        for is_per_process, earlier_reads, is_loader in self._guesses if self._replicas > 1 else ():
            if earlier_reads != 1 and (self.reads_world_size or is_loader):
                _log.warning(
                    "worker.batches takes batch_size as that of each %s, so the global batch is %d times batch_size;"
                    " pass per_process=True or False to say which the loop means",
                    "process" if is_per_process else "worker",
                    self._workers * (self._replicas if is_per_process else 1),
                )

    def check_own_loader(self) -> None:
        if self._replicas > 1 and not self.reads_world_size:
            _log.warning(
                "with train.replicate = %d, each process draws its own batch, so the global batch is %d times the"
                " loop's batch size, not %d times; divide it by worker.world_size, or use worker.batches",
                *(self._replicas, self._workers * self._replicas, self._workers),
            )


def agree_on_epoch(job: Job, batches: LoopBatches, needs_all: bool) -> int | None:
    """Return the workers' mean steps per epoch. With their own lengths, they would end at different steps."""
    if batches.steps_per_epoch is None:
        return None
    lengths = [length for length in gather(job, "epoch", batches.steps_per_epoch) if length is not None]
    if needs_all and len(lengths) < job.workers:
        raise TimeoutError(f"{job.workers - len(lengths)} of {job.workers} workers have not loaded their data in time")
    mean = round(fmean(lengths))
    if min(lengths) < max(lengths) and not batches.is_partitioned:
        _log.warning(
            "the workers have epochs of %d to %d steps, so an epoch of the job is their mean, %d; if each loads its own"
            ' shard, pass partition={"name": "own"} to worker.batches',
            *(min(lengths), max(lengths), mean),
        )
    return mean


def warn_of_own_data_loader() -> None:
    """Call this after the first iteration of a resumed loop that has no `worker.batches`."""
    types = set(map(type, gc.get_objects()))
    if any(one.__module__ == DataLoader.__module__ and hasattr(one, "__next__") for one in types):
        _log.warning(
            "the position in the loop's own DataLoader is not restored, so samples may be repeated or skipped; pass it"
            " to worker.batches"
        )


class GradientComparison:
    """Warns if this process's first gradient, before any all-reduce, equals that of another one.

    A loop that prefetches has drawn its first batch while the global RNGs were still equal. So if the first iteration
    draws random numbers, the second one decides.

    Attributes:
        has_updated: set it once an optimizer has stepped, after which the weights may differ.
    """

    def __init__(self, parameters: Sequence[Tensor], job: Job, shard: Shard) -> None:
        self._parameters, self._job, self._shard = parameters, job, shard
        self._iterations = 0
        self.has_updated = False

    @contextlib.contextmanager
    def iteration(self, is_new_job: bool) -> Iterator[None]:
        self._iterations += 1
        if self._iterations > 2:
            yield
            return
        self.has_updated = False
        norms: dict[int, Tensor] = {}
        rng_states = comparable_rng_states(self._parameters[0].device)

        def record(index: int, gradient: Tensor | None) -> None:
            if gradient is not None and index not in norms and not self.has_updated:
                norms[index] = gradient.detach().float().norm()

        with contextlib.ExitStack() as hooks:
            for index, parameter in enumerate(self._parameters):
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_hook(partial(record, index)))  # type: ignore[no-untyped-call]
            yield
        has_drawn = any(self._shard.sum(rng_states != comparable_rng_states(self._parameters[0].device)))
        if self._iterations == 2 or not has_drawn:
            self._compare(math.fsum(map(float, norms.values())), is_new_job)
            self._iterations = 2

    def _compare(self, total: float, is_new_job: bool) -> None:
        shard = self._shard
        is_repeated = len(set(shard.sum(*(total * (shard.index == index) for index in range(2))))) == 1
        if shard.index or not is_new_job or not 0 < total < math.inf:
            return
        if is_repeated or total in share_with_neighbors(self._job, "first-gradient", total).values():
            _log.warning(
                "%s compute identical gradients, so they train on the same samples; use worker.batches, draw from"
                " the global RNGs inside the loop, or seed your own generators with worker.global_rank",
                "the processes of a worker" if is_repeated else "the workers",
            )
