"""Options of `async_diloco`, with the sizes and the schedule that follow from them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import Field
from typing_extensions import Self

from gosgd.gossip.communication.membership.member import MAX_BLOCKS
from gosgd.gossip.communication_matrices import CENTER, Schedule, ShareUpdate, SyncMixing, all_workers
from gosgd.gossip.methods.async_diloco.outer_step import OuterRule
from gosgd.gossip.methods.async_diloco.packets import round_bytes, split_into_blocks
from gosgd.gossip.methods.async_diloco.period import FIRST_PERIOD
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.utils.errors import UserError

SLOTS = 16
RECEIVE_BUFFERS = 16
_SLOTS_IN_A_COPY = 128
_PAGE = 4096
_SMALL_SLOT, _LARGEST_SLOT = 256 << 10, 32 << 20
_USUALLY_KEPT = 0.25
"""Copies of the weights in the packets that a worker keeps until all have reported them."""
_SHORTEST_ORTHOGONAL_PERIOD = 6
"""Steps. A shorter period costs more and does not lower the loss. With the plain rule that is true from 10 on."""
_GAIN = 0.6
"""outer_lr / (1 - outer_momentum) is this times sqrt(M). The mean of M noisy updates is up to sqrt(M) times shorter."""
_MOMENTUM_STEPS, _MOST_MOMENTUM = 16, 0.65
"""The momentum reaches back about this many steps, whatever the period. More of it adds too much delay."""
_HIGHEST_AUTOMATIC_LR = 0.9
"""With more, a direction in which the workers reach the minimum within a period would swing."""
_MOST_MOMENTUM_FOR_GAIN = 0.5
"""With many workers that rate does not reach the gain. The momentum then makes up for it, up to this value."""


def slot_bytes(weight_bytes: int) -> int:
    """Return the size of a slot. Those of small models are larger in proportion, so that a base arrives sooner."""
    wanted = max(weight_bytes // _SLOTS_IN_A_COPY, min(weight_bytes // MAX_BLOCKS, _SMALL_SLOT), 1)
    return min(_LARGEST_SLOT, -(-wanted // _PAGE) * _PAGE)


class AsyncDiLoCoConfig(MethodConfig):
    """Options of `async_diloco`.

    Attributes:
        period: local steps between two outer updates of the same block of weights. `auto` picks the shortest period
            that the network sustains, at least 6 (10 without `orthogonalize`). A period that is too short for the
            network is increased, with a warning.
        orthogonalize: whether to orthogonalize the pseudo-gradient of each hidden weight matrix, as Muon does.
            `outer_lr` and `outer_momentum` then apply to these matrices only, and `error_feedback` to the other
            tensors. `auto` is true unless you set `outer_lr` or `outer_momentum`, train with Muon, or resume a job that
            has not used it.
        outer_lr: outer learning rate, applied to the workers' mean update. `auto` is derived from the momentum and the
            number of workers, and is 1 without `orthogonalize`.
        outer_momentum: Nesterov momentum of the outer optimizer. The global weights move outer_lr / (1 -
            outer_momentum) times as far as the workers. `auto` is derived from the period and the number of workers,
            and is 0 without `orthogonalize`.
        error_feedback: fraction of the compression error that is added to the next update; 1 loses nothing.
        bits: quantization bits per parameter, plus 3% for scales. `auto` uses 2 if the network sustains that with an
            unchanged period or one of at most 8 steps.
        start_timeout_s: seconds to wait for the other workers to start.
    """

    method: Literal["async_diloco"] = "async_diloco"
    period: Annotated[int, Field(ge=1, le=1_000_000)] | Literal["auto"] = "auto"
    orthogonalize: bool | Literal["auto"] = "auto"
    outer_lr: Annotated[float, Field(gt=0, le=2)] | Literal["auto"] = "auto"
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] | Literal["auto"] = "auto"
    error_feedback: float = Field(default=1.0, ge=0, le=1)
    bits: Annotated[int, Field(ge=1, le=2)] | Literal["auto"] = "auto"
    start_timeout_s: float = Field(default=120.0, gt=0)
    earlier_values: ClassVar = {"orthogonalize": False}
    records_traces: ClassVar[bool] = False

    @property
    def first_period(self) -> int:
        """The period with which a job begins, and for which its figures are computed."""
        return FIRST_PERIOD if self.period == "auto" else self.period

    @property
    def orthogonalizes(self) -> bool:
        """Whether the outer step has the orthogonal rule."""
        if self.orthogonalize == "auto":
            return self.outer_lr == "auto" and self.outer_momentum == "auto"
        return self.orthogonalize

    @property
    def shortest_period(self) -> int:
        """The period that `auto` has on a fast link."""
        return _SHORTEST_ORTHOGONAL_PERIOD if self.orthogonalizes else FIRST_PERIOD

    def rule(self, period: float, workers: int) -> OuterRule:
        """Return the outer step for a packet that has the progress of `period` steps of one of `workers`."""
        orthogonal = self.orthogonalizes
        gain = _GAIN * math.sqrt(workers)
        for_period = min(_MOST_MOMENTUM, _MOMENTUM_STEPS / (_MOMENTUM_STEPS + period))
        for_gain = min(_MOST_MOMENTUM_FOR_GAIN, 1 - _HIGHEST_AUTOMATIC_LR / gain)
        momentum = max(for_period, for_gain) if orthogonal else 0.0
        if self.outer_momentum != "auto":
            momentum = self.outer_momentum
        lr = min(_HIGHEST_AUTOMATIC_LR, gain * (1 - momentum)) if orthogonal else 1.0
        if self.outer_lr != "auto":
            lr = self.outer_lr
        return OuterRule(lr, momentum, self.error_feedback, orthogonal)

    def decisions(self) -> dict[str, Any]:
        return {"orthogonalize": self.orthogonalizes}

    def resumed(self, decisions: Mapping[str, Any]) -> Self:
        """Keep the plain rule if the checkpoint has it, as all of gosgd 0.3.0 do."""
        return self if decisions.get("orthogonalize") else self.preferring_plain_rule()

    def preferring_plain_rule(self) -> Self:
        """Return the options with the plain rule, unless the user has chosen one."""
        return self.model_copy(update={"orthogonalize": False}) if self.orthogonalize == "auto" else self

    def check(self, workers: int) -> None:
        """Refuse a trace."""
        if self.trace != "off":
            raise UserError(
                f"got trace={self.trace} with async_diloco, expected off: compressed updates cannot be replayed"
            )

    def check_simulated_time(self) -> None:
        raise UserError(
            "async_diloco cannot run in simulated time, because it measures wall-clock time; set exchange.method to"
            " another method, such as gosgd or persyn, or set simulate=null"
        )

    def blocks_of(self, dimension: int) -> int:
        """Return the number of lanes between two workers. Packets have blocks of their own."""
        return MAX_BLOCKS

    def message_slots(self, dimension: int) -> int:
        """Return the memory of the slots in blocks, each of which has room for several of this method's slots."""
        nbytes = dimension * torch.float32.itemsize
        return min(SLOTS, math.ceil(SLOTS * slot_bytes(nbytes) * MAX_BLOCKS / nbytes))

    def receive_buffers(self, dimension: int, workers: int) -> int:
        """Return the memory for messages from other hosts, in blocks."""
        return self.message_slots(dimension)

    def copies(self, dimension: int) -> float:
        """Return the copies in the base, the residual, the momentum, the kept packets and the slots."""
        state = 0.5 if self.orthogonalizes or self.outer_momentum in ("auto", 0) else 1.0
        return 1 + state + _USUALLY_KEPT + self.message_slots(dimension) / MAX_BLOCKS

    def copies_on_device(self, dimension: int) -> float:
        """Return 1, for the base."""
        return 1.0

    def message_bytes(self, dimension: int, dtype: torch.dtype, buffers: int = 0) -> int:
        """Return the bytes of one packet of every block, for D elements of which the last `buffers` are buffers."""
        bits = 1 if self.bits == "auto" else self.bits
        return round_bytes(split_into_blocks(dimension - buffers, buffers), bits, dtype)

    def exchanges(self, workers: int) -> Schedule:
        """Return one packet of each worker in a period, at even distances, with the plain rule and nothing else."""
        period, rows = self.first_period, all_workers(workers)
        outer_lr = 1.0 if self.outer_lr == "auto" else self.outer_lr
        return [
            SyncMixing(
                f"a packet of worker {row}, without compression",
                ShareUpdate(row, rows, CENTER, outer_lr / workers),
                Fraction(1, period),
                offset=(row - 1) * period // workers,
            )
            for row in (rows if workers > 1 else ())
        ]

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"period": max(1, round(1 / rate))}

    @classmethod
    def automatic(cls) -> dict[str, Any]:
        return {"period": "auto"}

    def assumption(self) -> str:
        if self.period != "auto":
            return ""
        return (
            "period auto: the period adapts to the network during training; these results assume the initial period,"
            f" {FIRST_PERIOD}"
        )
