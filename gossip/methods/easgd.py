"""EASGD: an elastic force pulls workers and a central variable w~ together (Zhang et al. 2015; thesis 2.3.3.2).

An elastic move is w_m <- w_m - alpha (w_m - w~) and w~ <- w~ + alpha sum_m (w_m - w~), both from the old values. All
workers make it together (sync), or each worker at its own pace (async).
"""

from __future__ import annotations

from abc import abstractmethod
from fractions import Fraction
from typing import Any, ClassVar, Literal

import numpy as np
import torch
import torch.distributed as dist
from pydantic import Field, model_validator
from torch import Tensor
from typing_extensions import Self

from gosgd.gossip.communication_matrices import CENTER, Elastic, Schedule, ServerMixing, SyncMixing, all_workers
from gosgd.gossip.methods.base import METHODS, Exchange, log
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.server_based import ServerBased, ServerBasedConfig
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.weights.weight_means import all_reduce_bytes
from gosgd.utils.errors import UserError


class EASGDConfig(ServerBasedConfig):
    """Options of `easgd`.

    Attributes:
        alpha: moving rate: how far an exchange pulls a worker towards the central variable. Set either this or `beta`.
        beta: moving rate of the central variable, workers x alpha; 0.9 unless `alpha` is given.
        tau: communication period: local steps between elastic averaging updates.
        mode: `sync`: all workers average at the same step; `async`: each worker exchanges with a parameter server
            independently.
        order: whether the elastic force uses the weights after the local step (thesis) or before it (Zhang et al.); the
            latter needs memory for one more vector.
    """

    method: Literal["easgd"] = "easgd"
    alpha: float | None = Field(default=None, gt=0)
    beta: float | None = Field(default=None, gt=0)
    tau: int = Field(default=10, ge=1)
    mode: Literal["sync", "async"] = "sync"
    order: Literal["after_step", "before_gradient"] = "after_step"

    @model_validator(mode="after")
    def _fits(self) -> Self:
        if self.alpha is not None and self.beta is not None:
            raise UserError(
                f"got alpha={self.alpha:g} and beta={self.beta:g}, expected one of them but not both, because each"
                " determines the other (beta = alpha * workers)"
            )
        return self

    def check(self, workers: int) -> None:
        """Check that the moves do not diverge."""
        self.rate(workers)

    def rate(self, workers: int) -> float:
        """alpha for M workers.

        Raises:
            UserError: the moves would diverge. Their matrix has the eigenvalue 1 - (n + 1) alpha, where n is the number
                of workers that move together: M (sync) or 1 (async).
        """
        alpha = self.alpha if self.alpha is not None else (0.9 if self.beta is None else self.beta) / workers
        together = workers if self.mode == "sync" else 1
        if (together + 1) * alpha >= 2:
            raise UserError(
                f"got alpha={alpha:g} for {together} workers, expected 0 < alpha < {2 / (together + 1):g}: the"
                f" eigenvalue 1 - (workers + 1) x alpha is {1 - (together + 1) * alpha:g} and training would diverge;"
                " lower alpha"
            )
        return alpha

    def exchanges(self, workers: int) -> Schedule:
        """Elastic moves of all workers together, or of each worker with w~."""
        alpha, rate, before = self.rate(workers), Fraction(1, self.tau), self.order == "before_gradient"
        if self.mode == "sync":
            move = Elastic(all_workers(workers), CENTER, alpha, replicated=True)
            return [SyncMixing(f"elastic averaging of all workers, alpha = {alpha:g}", move, rate, before)]
        event = f"elastic averaging of worker 1, alpha = {alpha:g}"
        return [ServerMixing(event, lambda worker: Elastic([worker], CENTER, alpha), rate, before)]

    def copies(self, dimension: int) -> float:
        """The central variable and the sum of the forces, or a buffer of the server; earlier weights if needed."""
        return (2 if self.mode == "sync" else 1) + (self.order == "before_gradient")

    variants: ClassVar[dict[str, Any]] = {"": {"mode": "sync"}, "async": {"mode": "async"}}

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"tau": round(1 / rate)}


@METHODS.register(EASGDConfig)
class EASGD(Exchange):
    """Elastic averaging; the constructor returns the subclass for `mode`."""

    Options = EASGDConfig
    options: EASGDConfig
    _moves = 0

    def __new__(cls, *arguments: Any, **options: Any) -> EASGD:
        """Create an instance of the subclass for `mode`."""
        return object.__new__(_MODES.get(options.get("mode", "sync"), EASGDSync) if cls is EASGD else cls)

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.alpha = self.options.rate(self.job.workers)
        # The elastic force uses the weights before the last local step or after it; the trace marks the former moves.
        vector, before = self.flat.vector, self.options.order == "before_gradient"
        self._force_weights, self._order = (torch.empty_like(vector), {"order": "before"}) if before else (vector, {})

    @classmethod
    def variant(cls, options: Any) -> type[Exchange]:
        """The subclass for `mode`."""
        return _MODES[options.mode]

    def _weights_ready(self) -> None:
        super()._weights_ready()
        self._copy_weights()

    def step(self) -> None:
        """Count the step; make an elastic move if it is due."""
        self.count_step()
        if self.steps % self.options.tau == 0:
            self._elastic()
            self._moves += 1
        self._copy_weights()

    def _copy_weights(self) -> None:
        """Copy the weights if the next elastic move will need those before the local step."""
        if self._order and (self.steps + 1) % self.options.tau == 0:
            self._force_weights.copy_(self.flat.vector)

    @abstractmethod
    def _elastic(self) -> None:
        """One elastic move of this worker's weights and w~."""

    def _bytes_of_move(self) -> int:
        """Return the bytes of the weights that go to the server, and of its answer."""
        return 2 * self.flat.vector.nbytes

    def stats(self) -> dict[str, float | None]:
        """Moves of this worker with their bytes, and in mode `async` the values of `ServerBased`."""
        return {"moves": self._moves, "sent_bytes": self._moves * self._bytes_of_move()} | super().stats()


class EASGDSync(EASGD, Collective):
    """All workers move together: an all_reduce computes sum_m w_m, and every worker updates its own replica of w~."""

    kind = LockstepTraits(shards=True, averages_published=False)

    _restored = False

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._center = torch.empty_like(self.flat.vector)
        self._sum = torch.empty_like(self.flat.vector)
        if self.job.rank == 0 and self.job.workers * self.alpha > 1:
            log.warning(
                "easgd: alpha x the number of workers = %g is above 1: the central variable overshoots the mean of"
                " the workers, and averaged variances (batch normalisation) may become negative; lower alpha or beta",
                self.job.workers * self.alpha,
            )

    def _weights_ready(self) -> None:
        """w~ starts as the mean of the weights, or with its value in a checkpoint."""
        super()._weights_ready()
        if self.steps == 0 or not self._restored:
            self._sum_workers(self.flat.vector)
            self._center.copy_(self._sum.div_(self.job.workers))
        self._record_center(self._center)

    def central(self) -> Tensor:
        """w~ [D], equal on all workers."""
        return self._center

    def _bytes_of_move(self) -> int:
        return all_reduce_bytes(self.flat.vector.nbytes, self.job.workers)

    def _sum_workers(self, vector: Tensor) -> None:
        self._sum.copy_(vector)
        if self.job.workers > 1:
            dist.all_reduce(self._sum, group=self.group)
            self.job.clock.all_reduce(self._sum.nbytes)

    def _elastic(self) -> None:
        w, center = self.flat.vector, self._center
        self._sum_workers(self._force_weights)
        if self._order:
            w.sub_(self._force_weights.sub_(center), alpha=self.alpha)
        else:
            w.lerp_(center, self.alpha)
        center.add_(self._sum.sub_(center, alpha=self.job.workers), alpha=self.alpha)
        self._record_collective_move("elastic", alpha=self.alpha, **self._order)

    def _leave(self, timeout_s: float) -> bool:
        self.flat.vector.copy_(self._center)
        inference = np.zeros((self.job.workers + 1, self.job.workers + 1))
        inference[:, 0] = 1.0
        self._record_collective_move("mix", matrix=inference.tolist())
        return self._leave_group()

    def state_dict(self) -> dict[str, Any]:
        return {"center": self._center}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._check_state(state, "center")
        self._center.copy_(state["center"])
        self._restored = True


class EASGDAsync(EASGD, ServerBased):
    """Each worker moves with w~ alone, at its own pace; no worker waits for another."""

    options: EASGDConfig

    def _enter(self, steps: int, fresh: bool) -> None:
        super()._enter(steps, fresh)
        if self._order:  # in a recovery, the earlier copy may have diverged too
            self._force_weights.copy_(self.flat.vector)

    def _elastic(self) -> None:
        if not self._may_send():
            return
        at = self.client.elastic(self._force_weights, self.alpha)
        if at is None:  # interrupted while the server was down: neither w_m nor w~ has changed
            return
        self.flat.vector.sub_(self.client.buffer.to(self.flat.vector.device), alpha=self.alpha)
        self._record_move("elastic", alpha=self.alpha, at=at, **self._order)


_MODES: dict[str, type[EASGD]] = {"sync": EASGDSync, "async": EASGDAsync}
