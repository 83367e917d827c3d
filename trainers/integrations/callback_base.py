"""Base of the callbacks: a trainer's process trains on its own and exchanges weights by gossip."""

from __future__ import annotations

import atexit
import math
import os
from collections.abc import Callable, Sequence
from typing import Any, Literal

import torch
import torch.distributed as dist
from packaging.specifiers import SpecifierSet
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.installed_packages import installed_version
from gosgd.gossip.methods.gosgd import GoSGD
from gosgd.gossip.methods.gosgd_options import GoSGDConfig
from gosgd.trainers.runtime.rng_state import seed_all
from gosgd.trainers.scripts.process_group import HiddenGroup, StandInGroup
from gosgd.trainers.scripts.script_worker import ScriptWorker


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


def job_size() -> int:
    """Return the number of workers that the job began with."""
    return int(os.environ.get("WORLD_SIZE", "1"))


class IndependentTraining:
    """Start and end of gossip in a trainer that was written for DDP.

    While it trains, the process has no torch.distributed process group, so neither the trainer nor a metric waits for
    other workers. Under torchrun the group is the trainer's own before and after.

    Args:
        stop: `total`: the training ends when all workers together have made their steps, so that fast ones make more.
            `each`: every worker makes its own steps. The default is `total` under `gosgd run`, otherwise `each`.
        options: the options of the method `gosgd`, such as `rho`.

    Attributes:
        exchange: the exchange of the current or the last training. It is None before the first.
    """

    exchange: GoSGD | None = None

    def __init__(self, *, stop: Literal["total", "each"] | None = None, **options: Any) -> None:
        GoSGDConfig.of(**options)
        if stop not in (None, "total", "each"):
            raise UserError(f"got stop={stop!r}, expected 'total' or 'each'")
        self.options = options
        self.stop = stop or ("each" if ScriptWorker.current is None else "total")
        self._hidden: HiddenGroup | None = None

    @property
    def uses_consensus(self) -> bool:
        """Whether one worker evaluates and saves the consensus. Otherwise each one does so with its own model."""
        return self.stop == "total" or ScriptWorker.current is not None

    def join(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        steps: int,
        is_divided: Callable[[Any], bool] = lambda dataset: False,
    ) -> int:
        """Join the gossip job, with a seed of this worker's own for dropout.

        Args:
            model: on its device.
            optimizers: the exchange follows the steps of a single one. With several, the callback calls
                `exchange.step()`.
            steps: that the weights contain, after a resume.
            is_divided: returns whether a data set may ask torch.distributed for its part.

        Returns:
            The rank of this worker.

        Raises:
            UserError: the model is wrapped for data parallelism.
        """
        self.abandon()
        self._hide_group(is_divided)
        self.exchange = GoSGD(model, **self.options)
        atexit.register(self.exchange.abandon)  # after an exception in the trainer
        for optimizer in optimizers:
            self.exchange.overlap(optimizer)
        if len(optimizers) == 1:
            self.exchange.step_after(optimizers[0])
        self.exchange.start(steps)
        self._seed = torch.initial_seed()
        rank, generation = self.exchange.me
        if rank or generation:
            seed_all(self._seed + rank + (generation << 16))
        return rank

    def _hide_group(self, is_divided: Callable[[Any], bool]) -> None:
        if ScriptWorker.current is not None:
            ScriptWorker.current.group.hide(is_divided)
            return
        self._show_group()
        if dist.is_initialized():
            self._hidden = HiddenGroup(StandInGroup(dist.get_rank(), dist.get_world_size()), is_divided)

    def _show_group(self) -> None:
        if self._hidden is not None:
            self._hidden.end()
            self._hidden = None

    def abandon(self) -> None:
        """Leave the gossip job at once after an exception; does nothing after `leave`."""
        if self.exchange is not None:
            self.exchange.abandon()
            atexit.unregister(self.exchange.abandon)

    def wait_for_consensus(self) -> bool:
        """Exchange until all workers have made their steps, and return whether this one holds the consensus then."""
        assert self.exchange is not None
        return self.exchange.leave(math.inf)  # a worker that left earlier would be missing in the process group

    def leave(self, own: bool = False) -> bool:
        """Leave the gossip job when all workers have made their steps, and give all of them the consensus model.

        Args:
            own: whether to give them the mean of their present weights instead, without what slower workers still send.

        Returns:
            Whether the workers can communicate through their process group again. They cannot under `gosgd run`, and if
            workers have died under torchrun. Then only the worker with `exchange.holds_consensus` should save.
        """
        exchange = self.exchange
        assert exchange is not None
        kept = exchange.copy_weights() if own else None
        holds_consensus = self.wait_for_consensus()
        # Every worker has made its steps or died by now, so all survivors agree.
        complete = exchange.view.all_founders_completed() and ScriptWorker.current is None
        exchange.release(holds_consensus)
        atexit.unregister(exchange.abandon)
        if any(exchange.me):
            seed_all(self._seed)
        if complete and self._hidden is not None:
            self._show_group()
            weights = self._from_holder(exchange)
            # A worker may have joined the exchange of further tensors only while it waited for the others.
            exchange.load_weights(weights if kept is None else self._mean([*kept, *weights[len(kept) :]]))
        return complete

    @staticmethod
    def _mean(vectors: list[Tensor]) -> list[Tensor]:
        for vector in vectors:
            dist.all_reduce(vector)
            vector.div_(dist.get_world_size())
        return vectors

    @staticmethod
    def _from_holder(exchange: GoSGD) -> list[Tensor]:
        holders: list[bool] = [False] * exchange.job.workers
        dist.all_gather_object(holders, exchange.holds_consensus)
        vectors = exchange.copy_weights()
        for vector in vectors:
            dist.broadcast(vector, holders.index(True))
        return vectors
