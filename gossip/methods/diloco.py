"""Streaming DiLoCo: the method `matrix` on the complete graph, with the update rule `DiLoCo`."""

from collections.abc import Mapping
from functools import cached_property
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from gosgd.gossip.communication_matrices import Schedule
from gosgd.gossip.methods.base import METHODS
from gosgd.gossip.methods.matrix.exchange import MatrixExchange
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.gossip.methods.overlapping_config import OverlappingConfig
from gosgd.gossip.rules.diloco import DiLoCo
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.schedules.streaming import MAX_BLOCKS

_MOMENTUM = {"robust": 0.3, "paper": 0.9}
"""With a learning rate of 0.7, a steady update moves the global weights once or seven times as far as the workers."""


class DiLoCoConfig(OverlappingConfig):
    """Options of `diloco`: local steps, and an outer Nesterov optimizer on the workers' mean update.

    Attributes:
        tau: communication period: local steps between two outer steps.
        blocks: number of equal parts (fragments) of the weights, which are exchanged at evenly spaced steps.
        overlap_steps: local steps during which an exchange runs in the background, from 0 (blocking) to `tau`.
        compress: the compressor of the updates, such as `int4` or `int2`. It uses error feedback.
        outer_lr: learning rate of the outer optimizer. `auto` is 0.7, or 1 if the compressor rules out momentum.
        outer_momentum: Nesterov momentum of the outer optimizer. `auto` is 0.3, or 0 with a compressor that delays
            updates, such as `sign` or `topk`.
        preset: what `auto` means. `paper` has the momentum 0.9, which suits thousands of outer steps, and workers
            never keep the part of an update that a compressor has not sent.
        alpha: the share of its local weights that a worker keeps when the global weights arrive. By default, it keeps
            its progress since the snapshot instead.
    """

    variants: ClassVar[Mapping[str, Mapping[str, Any]]] = {}  # the matrices do not describe the outer optimizer
    records_traces: ClassVar[bool] = False
    shares_all_with: ClassVar[tuple[str, ...]] = ("persyn", "matrix")
    earlier_values: ClassVar[Mapping[str, Any]] = {"preset": "paper"}
    method: Literal["diloco"] = "diloco"
    tau: int | float = Field(default=30, ge=1)
    blocks: int = Field(default=1, ge=1, le=MAX_BLOCKS)
    overlap_steps: int = Field(default=0, ge=0)
    compress: Any = None
    outer_lr: Annotated[float, Field(gt=0)] | Literal["auto"] = "auto"
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] | Literal["auto"] = "auto"
    preset: Literal["robust", "paper"] = "robust"
    alpha: float | None = Field(default=None, ge=0, le=1)

    def update_rule(self) -> DiLoCo:
        """Return the outer optimizer. Momentum would amplify the updates that a compressor delays."""
        compression = self.message_compression()
        only_averages = compression is not None and compression.delays_updates and self.outer_momentum in ("auto", 0)
        lr, momentum = (1.0, 0.0) if only_averages else (0.7, _MOMENTUM[self.preset])
        is_automatic = (self.outer_lr, self.outer_momentum, self.alpha, self.preset) == ("auto", "auto", None, "robust")
        return DiLoCo(
            lr if self.outer_lr == "auto" else self.outer_lr,
            momentum if self.outer_momentum == "auto" else self.outer_momentum,
            alpha=self.alpha,
            keeps_unsent=only_averages and is_automatic,
        )

    def _as_matrix(self) -> MatrixConfig:
        shared = {key: getattr(self, key) for key in ("tau", "blocks", "overlap_steps", "trace")}
        return MatrixConfig.of(schedule="complete", rule=self.update_rule(), **shared)

    def exchanges(self, workers: int) -> Schedule:
        return self._as_matrix().exchanges(workers)

    def check(self, workers: int) -> None:
        self._as_matrix().check(workers)
        self.check_compression()

    def exchange_delay(self) -> int:
        return self.overlap_steps

    def streamed_blocks(self) -> int:
        return self.blocks

    def exchange_rate(self, workers: int) -> float:
        return 1 / self.tau

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"tau": 1 / rate}


@METHODS.register(DiLoCoConfig)
class StreamingDiLoCo(MatrixExchange):
    """DiLoCo, which with `blocks`, `overlap_steps` and `compress` is Streaming DiLoCo (Douillard et al. 2025)."""

    Options = DiLoCoConfig
    options: DiLoCoConfig
    traits = LockstepTraits(shards=True)

    @cached_property
    def _outer_momentum(self) -> float:
        return self.options.update_rule().outer_momentum

    def stats(self) -> dict[str, float | None]:
        return super().stats() | {"outer_momentum": self._outer_momentum}
