"""EASGD: an elastic force pulls workers and a central variable w~ together (Zhang et al. 2015; thesis 2.3.3.2).

The elastic update is w_m <- w_m - alpha (w_m - w~) and w~ <- w~ + alpha sum_m (w_m - w~), both computed from the old
values. Workers apply it at the same step (sync) or independently (async).
"""

from abc import abstractmethod
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, ClassVar, Literal, Self, cast

import numpy as np
import torch
import torch.distributed as dist
from pydantic import Field, model_validator
from torch import Tensor

from gosgd.gossip.communication_matrices import CENTER, Elastic, Schedule, ServerMixing, SyncMixing, worker_rows
from gosgd.gossip.methods.base import METHODS, Exchange, check_state, log
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.method_config import CollectiveConfig
from gosgd.gossip.methods.server_based import ServerBased, ServerBasedConfig
from gosgd.gossip.runtime.load_count import LoadCount
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.weights.weight_means import all_reduce_bytes
from gosgd.utils.errors import UserError


class EASGDConfig(ServerBasedConfig, CollectiveConfig):
    """Options of `easgd` (elastic averaging SGD).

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
    def _check_alpha_or_beta(self) -> Self:
        if self.alpha is not None and self.beta is not None:
            raise UserError(
                f"got alpha={self.alpha:g} and beta={self.beta:g}, expected one of them but not both, because each"
                " determines the other (beta = alpha * workers)"
            )
        return self

    def check(self, workers: int) -> None:
        """Reject a moving rate for which the elastic updates diverge."""
        self.rate(workers)

    def rate(self, workers: int) -> float:
        """Return alpha, the fraction by which an exchange pulls a worker towards the central weights.

        Raises:
            UserError: the elastic updates would diverge. Their mixing matrix has the eigenvalue 1 - (n + 1) alpha,
                where n is the number of workers per update: all of them (sync) or 1 (async).
        """
        alpha = self.alpha if self.alpha is not None else (0.9 if self.beta is None else self.beta) / workers
        group_size = workers if self.mode == "sync" else 1
        if (group_size + 1) * alpha >= 2:
            raise UserError(
                f"got alpha={alpha:g} for {group_size} workers, expected 0 < alpha < {2 / (group_size + 1):g}: the"
                f" eigenvalue 1 - (workers + 1) x alpha is {1 - (group_size + 1) * alpha:g} and training would diverge;"
                " lower alpha"
            )
        return alpha

    def exchanges(self, workers: int) -> Schedule:
        alpha, rate, before_gradient = self.rate(workers), Fraction(1, self.tau), self.order == "before_gradient"
        if self.mode == "sync":
            mixing_op = Elastic(worker_rows(workers), CENTER, alpha, replicated=True)
            return [
                SyncMixing(f"elastic averaging of all workers, alpha = {alpha:g}", mixing_op, rate, before_gradient)
            ]
        description = f"elastic averaging of worker 1, alpha = {alpha:g}"
        return [ServerMixing(description, lambda worker: Elastic([worker], CENTER, alpha), rate, before_gradient)]

    def copies(self, dimension: int) -> float:
        """Return the extra memory in model copies: a transfer buffer, plus any central and pre-step weights."""
        return (2 if self.mode == "sync" else 1) + (self.order == "before_gradient")

    variants: ClassVar[dict[str, Any]] = {"": {"mode": "sync"}, "async": {"mode": "async"}}

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"tau": round(1 / rate)}


@METHODS.register(EASGDConfig)
class EASGD(Exchange):
    """Elastic averaging SGD. The constructor returns an `EASGDSync` or an `EASGDAsync`, depending on `mode`."""

    Options = EASGDConfig
    options: EASGDConfig
    _elastic_update_count = 0

    def __new__(cls, *arguments: Any, **options: Any) -> EASGD:
        method = cls.modes.get(options.get("mode", "sync"), EASGDSync) if cls is EASGD else cls
        return cast(EASGD, object.__new__(method))

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.alpha = self.options.rate(self.job.workers)
        # With `before_gradient`, the elastic update reads a copy of the weights taken before the optimizer step.
        vector, before_gradient = self.flat.vector, self.options.order == "before_gradient"
        self._elastic_input, self._pre_step_trace_fields = (
            (torch.empty_like(vector), {"order": "before"}) if before_gradient else (vector, {})
        )

    def _weights_ready(self) -> None:
        super()._weights_ready()
        self._save_pre_step_weights()

    def step(self) -> None:
        self.count_step()
        if self.steps % self.options.tau == 0:
            self._elastic()
            self._elastic_update_count += 1
        self._save_pre_step_weights()

    def _load_pre_step_weights(self, indices: Sequence[int]) -> None:
        if self._pre_step_trace_fields:
            for span in (self.flat.spans[index] for index in indices):
                self._elastic_input[span] = self.flat.vector[span]

    def _save_pre_step_weights(self) -> None:
        if self._pre_step_trace_fields and (self.steps + 1) % self.options.tau == 0:
            self._elastic_input.copy_(self.flat.vector)

    @abstractmethod
    def _elastic(self) -> None:
        """Pull the local and the central weights towards each other by the fraction alpha."""

    def _bytes_of_move(self) -> int:
        """Return the traffic per elastic update: one vector to the server and one back."""
        return 2 * self.flat.vector.nbytes

    def stats(self) -> dict[str, float | None]:
        return {
            "moves": self._elastic_update_count,
            "sent_bytes": self._elastic_update_count * self._bytes_of_move(),
        } | super().stats()


class EASGDSync(EASGD, Collective):
    """Synchronous EASGD: workers all-reduce their weights, and each updates its replica of the central weights."""

    traits = LockstepTraits(shards=True, averages_published=False, has_center=True)

    _center_restored = False

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.loads.adopt = self._adopt_loads
        self._center = torch.empty_like(self.flat.vector)
        self._weight_sum = torch.empty_like(self.flat.vector)
        if self.job.rank == 0 and self.job.workers * self.alpha > 1:
            log.warning(
                "easgd: alpha x the number of workers = %g is above 1: the central variable overshoots the mean of"
                " the workers, and averaged variances (batch normalisation) may become negative; lower alpha or beta",
                self.job.workers * self.alpha,
            )

    def _weights_ready(self) -> None:
        """Initialize the central weights to the workers' mean, unless they were loaded from a checkpoint."""
        super()._weights_ready()
        if self.steps == 0 or not self._center_restored:
            self._center.copy_(self.flat.vector)
            if self.job.workers > 1:
                self._average_weights(self._center, "the initial weights")
                self.job.clock.all_reduce(self._center.nbytes)
        self.tracer.center(self._center, self.steps)

    def _restart_tensors(self, indices: Sequence[int]) -> None:
        for span in (self.flat.spans[index] for index in indices):
            self._center[span] = self._mean_in_step(self.flat.vector[span].clone())
        self._load_pre_step_weights(indices)

    def central(self) -> Tensor:
        return self._center

    def _bytes_of_move(self) -> int:
        return all_reduce_bytes(self.flat.vector.nbytes, self.job.workers)

    def _sum_over_workers(self, vector: Tensor) -> None:
        self._weight_sum.copy_(vector)
        if self.job.workers > 1:
            dist.all_reduce(self._weight_sum, group=self.group)
            self.job.clock.all_reduce(self._weight_sum.nbytes)
            self.job.clock.recorder.all_reduce(self.job.rank, self.job.workers, self._weight_sum.nbytes)

    def _elastic(self) -> None:
        weights, center = self.flat.vector, self._center
        self._sum_over_workers(self._elastic_input)
        if self._pre_step_trace_fields:
            weights.sub_(self._elastic_input.sub_(center), alpha=self.alpha)
        else:
            weights.lerp_(center, self.alpha)
        center.add_(self._weight_sum.sub_(center, alpha=self.job.workers), alpha=self.alpha)
        self._record_collective_move("elastic", alpha=self.alpha, **self._pre_step_trace_fields)

    def _leave(self, timeout_s: float) -> bool:
        self.flat.vector.copy_(self._center)
        final_matrix = np.zeros((self.job.workers + 1, self.job.workers + 1))
        final_matrix[:, 0] = 1.0
        self._record_collective_move("mix", matrix=final_matrix.tolist())
        return self._leave_group()

    def state_dict(self) -> dict[str, Any]:
        return {"center": self._center} | self._unsettled_loads()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        check_state(self, state, "center")
        self._center.copy_(state["center"])
        self._restore_loads(state)
        self._center_restored = True


class EASGDAsync(EASGD, ServerBased):
    """Asynchronous EASGD: each worker exchanges with the parameter server independently."""

    options: EASGDConfig

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._load_count = LoadCount(self.loads.warn)

    def _adopt_loads(self, loads: dict[int, bool], is_last: bool) -> list[int]:
        """Through the central weights, a worker that has yet to load would pull back those that have."""
        if self._joined and (spans := [self.flat.spans[index] for index in sorted(loads) if loads[index]]):
            self._load_count.add(spans, self.steps)
            self.client.load_tag = self._load_count.tag
        adopted = super()._adopt_loads(loads, is_last)
        self._load_pre_step_weights(adopted)
        return adopted

    def _enter(self, steps: int, fresh: bool) -> None:
        super()._enter(steps, fresh)
        if fresh:
            self._load_count.tag = self.client.load_tag = self.client.newest_load
        if self._pre_step_trace_fields:  # refresh the pre-step copy, which may still hold diverged weights
            self._elastic_input.copy_(self.flat.vector)

    def _elastic(self) -> None:
        if not self._may_send():
            return
        version = self.client.elastic(self._elastic_input, self.alpha)
        if version is None:  # interrupted while the server was down, so no weights have changed
            return
        self._load_count.observe(self.client.newest_load, self.steps)
        self.client.load_tag = self._load_count.tag
        self.flat.vector.sub_(self.client.buffer.to(self.flat.vector.device), alpha=self.alpha)
        self._last_sent_step = self.steps
        self.tracer.write_back("elastic", alpha=self.alpha, at=version, **self._pre_step_trace_fields)


EASGD.modes = {"sync": EASGDSync, "async": EASGDAsync}
