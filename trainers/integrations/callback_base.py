"""Base of the callbacks: a trainer's process trains on its own and exchanges weights by gossip."""

from __future__ import annotations

import atexit
import math
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from packaging.specifiers import SpecifierSet
from torch import nn
from torch.optim import Optimizer

from gosgd.configs.errors import UserError
from gosgd.configs.installed_packages import installed_version
from gosgd.gossip.methods.gosgd import GoSGD
from gosgd.gossip.methods.gosgd_options import GoSGDConfig
from gosgd.trainers.rng_state import seed_all


def require(package: str, versions: str) -> None:
    """Check the installed version of a trainer's package.

    Raises:
        UserError: it is not installed or not supported.
    """
    found = installed_version(package)
    if not found or not SpecifierSet(versions).contains(found, prereleases=True):
        got = f"{package} {found}" if found else f"no {package}"
        raise UserError(f"got {got}, expected {versions}: pip install '{package}{versions}'") from None


def keep_order(sampler: Any, seed: int) -> None:
    """Let a sampler draw the same order on all workers, although `join` gives their generators different seeds."""
    if sampler is not None and getattr(sampler, "generator", sampler) is None:
        sampler.generator = torch.Generator().manual_seed(seed)


class IndependentTraining:
    """Start and end of gossip in a trainer that was written for DDP.

    While it trains, the process has no torch.distributed process group, so neither the trainer nor a metric waits for
    other workers. Before and after, the group is the one that the trainer has created.

    Args:
        options: the options of the method `gosgd`, such as `rho`.

    Attributes:
        exchange: the exchange of the current or the last training. It is None before the first.
    """

    exchange: GoSGD | None = None

    def __init__(self, **options: Any) -> None:
        GoSGDConfig.of(**options)
        self.options = options

    def join(self, model: nn.Module, optimizers: Sequence[Optimizer], steps: int) -> int:
        """Join the gossip job, with a seed of this worker's own for dropout.

        Args:
            model: on its device.
            optimizers: the exchange follows the steps of a single one. With several, the callback calls
                `exchange.step()`.
            steps: that the weights contain, after a resume.

        Returns:
            The rank of this worker.

        Raises:
            UserError: the model is wrapped for data parallelism.
        """
        self.abandon()
        self._group, dist.group.WORLD = dist.group.WORLD, None
        self.exchange = GoSGD(model, **self.options)
        atexit.register(self.exchange.abandon)  # after an exception in the trainer
        for optimizer in optimizers:
            self.exchange.overlap(optimizer)
        if len(optimizers) == 1:
            self.exchange.step_after(optimizers[0])
        self.exchange.start(steps)
        self._seed = torch.initial_seed()
        if rank := self.exchange.job.rank:
            seed_all(self._seed + rank)
        return rank

    def abandon(self) -> None:
        """Leave the gossip job at once after an exception; does nothing after `leave`."""
        if self.exchange is not None:
            self.exchange.abandon()
            atexit.unregister(self.exchange.abandon)

    def leave(self, own: bool = False) -> bool:
        """Leave the gossip job when all workers have made their steps, and give all of them the consensus model.

        Args:
            own: whether to give them the mean of their present weights instead, without what slower workers still send.

        Returns:
            False if workers have died. Then only the worker with `exchange.holds_consensus` has the consensus model,
            and the process group, which would wait for the dead, remains unavailable.
        """
        exchange = self.exchange
        assert exchange is not None
        kept = exchange.copy_weights() if own else []
        holds_consensus = exchange.leave(math.inf)  # a worker that left earlier would be missing in the process group
        # `leave` has waited until every worker had made its steps or died, so all survivors agree.
        complete = exchange.view.all_founders_completed()
        exchange.release(holds_consensus)
        atexit.unregister(exchange.abandon)
        if exchange.job.rank:
            seed_all(self._seed)
        if complete and self._group is not None:
            dist.group.WORLD = self._group
            holders: list[bool] = [False] * exchange.job.workers
            dist.all_gather_object(holders, holds_consensus)
            weights = exchange.copy_weights()
            for vector in weights:
                dist.broadcast(vector, holders.index(True))
            if own:
                # A worker may have joined the exchange of further tensors only while it waited for the others.
                weights[: len(kept)] = kept
                for vector in weights:
                    dist.all_reduce(vector)
                    vector.div_(exchange.job.workers)
            exchange.load_weights(weights)
        return complete
