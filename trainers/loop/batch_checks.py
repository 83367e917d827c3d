"""Checks that a loop's global batch is unambiguous, and that its processes train on different samples."""

import contextlib
import math
from collections.abc import Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import share_with_neighbors
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.checkpoints.selection import peek_newest_states
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.user_state import decode
from gosgd.trainers.torch_settings.rng_state import comparable_rng_states
from gosgd.utils.errors import UserError


def infer_per_process(context: LoopContext, batch_size: int) -> bool:
    """Return the `per_process` that a call of `worker.batches` has omitted, or raise `UserError` if it is ambiguous."""
    replicas, workers, index = context.run.train.replicate, context.job.workers, len(context.batches)
    if replicas == 1:
        return False
    jobs = reversed(range(context.directory.job_number() + 1))
    states = next(filter(None, (peek_newest_states(context.directory.checkpoints, job) for job in jobs)), {})
    for state in (checkpoint["local"] for checkpoint in states.values()):  # a run keeps the batch that it began with
        if len(state.get("processes", ())) == replicas - 1 and index < len(state["batches"]):
            loader = state["loaders"][index] if "loaders" in state else None
            saved_size = decode(loader)["reader"][3] if loader else state["batches"][index]["samples"]
            if saved_size in (batch_size, batch_size * replicas):
                return bool(saved_size != batch_size)
    raise UserError(
        f"worker.batches: got no per_process, expected True or False with train.replicate = {replicas}; pass"
        f" per_process=True if each process draws the whole batch size, as under torchrun ({workers * replicas} batches"
        f" per step), or per_process=False if the processes of a worker split it ({workers} per step)"
    )


def _signature(gradient: Tensor) -> Tensor:
    """Return a norm that depends on where the values are, because other samples may only move them, as in a lookup."""
    values = gradient.to_dense().flatten().abs().float()
    signature: Tensor = torch.arange(len(values), device=values.device).sin().add_(2).mul_(values).norm()
    return signature


class GradientComparison:
    """Stops the job if this process's first gradient, before any all-reduce, equals that of another one.

    A gradient whose elements are all equal proves nothing, because it need not come from samples.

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
        signatures: dict[int, Tensor] = {}
        extremes: list[Tensor] = []
        rng_states = comparable_rng_states(self._parameters[0].device)

        def record(index: int, gradient: Tensor | None) -> None:
            if gradient is not None and index not in signatures and not self.has_updated:
                signatures[index] = _signature(gradient.detach())
                values = gradient.coalesce().values() if gradient.is_sparse else gradient
                if values.numel():
                    extremes.extend(values.detach().abs().aminmax())

        with contextlib.ExitStack() as hooks:
            for index, parameter in enumerate(self._parameters):
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_hook(partial(record, index)))  # type: ignore[no-untyped-call]
            yield
        has_drawn = any(self._shard.sum(rng_states != comparable_rng_states(self._parameters[0].device)))
        if self._iterations == 2 or not has_drawn:
            is_constant = len(set(map(float, extremes))) < 2
            self._compare(0.0 if is_constant else math.fsum(map(float, signatures.values())), is_new_job)
            self._iterations = 2

    def _compare(self, total: float, is_new_job: bool) -> None:
        shard = self._shard
        is_repeated = len(set(shard.sum(*(total * (shard.index == index) for index in range(2))))) == 1
        if shard.index or not is_new_job or not 0 < total < math.inf:
            return
        if is_repeated or total in share_with_neighbors(self._job, "first-gradient", total).values():
            self._job.checks.fail(
                "same_samples",
                f"got identical gradients from {'the processes of a worker' if is_repeated else 'the workers'}, so they"
                " train on the same samples; use worker.batches, draw from the global RNGs inside the loop, or seed"
                " your own generators with worker.global_rank",
            )
