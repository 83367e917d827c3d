"""Options of `async_diloco`, and the buffer sizes and communication schedule derived from them."""

import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Annotated, Any, ClassVar, Literal, Self

import torch
from pydantic import Field

from gosgd.gossip.communication.transports.vector_layout import MAX_DEFAULT_BLOCKS
from gosgd.gossip.communication_matrices import CENTER, DiLoCoUpdate, Schedule, SyncMixing, worker_rows
from gosgd.gossip.methods.async_diloco.outer_step import OuterRule
from gosgd.gossip.methods.async_diloco.packets import round_bytes, split_into_blocks
from gosgd.gossip.methods.async_diloco.period import INITIAL_PERIOD
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.utils.errors import UserError

SEND_BUFFERS = 16  # send buffers per worker
RECEIVE_BUFFERS = 16
_SLOTS_PER_MODEL_COPY = 128
_PAGE_BYTES = 4096
_SMALL_SLOT_BYTES, _MAX_SLOT_BYTES = 256 << 10, 32 << 20
_PACKET_LOG_FRACTION = 0.25
"""Typical memory for updates that are kept for retransmission, as a fraction of the model size."""
_MIN_ORTHOGONAL_PERIOD = 6
"""Minimum steps between orthogonalized outer updates with `period="auto"`. Fewer cost time without lowering loss."""
_EFFECTIVE_LR_COEFFICIENT = 0.6
"""The effective outer LR, lr / (1 - momentum), is this times sqrt(workers), since averaging shrinks noisy updates."""
_MOMENTUM_HORIZON, _MAX_MOMENTUM = 16, 0.65
"""Outer momentum is chosen to average over about 16 local steps, but capped because high momentum delays updates."""
_MAX_AUTO_OUTER_LR = 0.9
"""Cap on `outer_lr="auto"`. If local steps already reach the loss minimum, a larger outer step would overshoot it."""
_MAX_COMPENSATING_MOMENTUM = 0.5
"""With many workers, momentum is raised up to this value to make up for the cap on the outer learning rate."""


def slot_bytes(weight_bytes: int) -> int:
    """Return the message buffer size. Small models get relatively larger buffers to speed up full weight transfers."""
    target_bytes = max(
        weight_bytes // _SLOTS_PER_MODEL_COPY, min(weight_bytes // MAX_DEFAULT_BLOCKS, _SMALL_SLOT_BYTES), 1
    )
    return min(_MAX_SLOT_BYTES, -(-target_bytes // _PAGE_BYTES) * _PAGE_BYTES)


class AsyncDiLoCoConfig(MethodConfig):
    """Options of `async_diloco`: local steps with compressed, asynchronous outer updates.

    Attributes:
        period: local steps between two outer updates of the same block of weights. `auto` picks the shortest period
            that the network sustains, at least 6 (10 without `orthogonalize`). A period that is too short for the
            network is increased, with a warning.
        orthogonalize: whether to orthogonalize the pseudo-gradient of each hidden weight matrix, as Muon does.
            `outer_lr` and `outer_momentum` then apply to these matrices only, and `error_feedback` to the other
            tensors. `auto` is true unless you set `outer_lr` or `outer_momentum`, train with Muon or
            `train.orthogonalize`, run one worker, or resume a job that has not used it.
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
    earlier_values: ClassVar[dict[str, Any]] = {"orthogonalize": False}
    records_traces: ClassVar[bool] = False

    @property
    def first_period(self) -> int:
        """Local steps between outer updates before any auto-tuning. Cost estimates and simulations also use it."""
        return INITIAL_PERIOD if self.period == "auto" else self.period

    @property
    def orthogonalizes(self) -> bool:
        """The `orthogonalize` option with `auto` resolved."""
        if self.orthogonalize == "auto":
            return self.outer_lr == "auto" and self.outer_momentum == "auto"
        return self.orthogonalize

    @property
    def shortest_period(self) -> int:
        """The number of local steps between outer updates that `period="auto"` selects on a fast network."""
        return _MIN_ORTHOGONAL_PERIOD if self.orthogonalizes else INITIAL_PERIOD

    def rule(self, period: float, workers: int) -> OuterRule:
        """Return the outer optimizer's hyperparameters, resolving `auto` for this period and number of workers."""
        orthogonalize = self.orthogonalizes
        effective_lr = _EFFECTIVE_LR_COEFFICIENT * math.sqrt(workers)
        period_momentum = min(_MAX_MOMENTUM, _MOMENTUM_HORIZON / (_MOMENTUM_HORIZON + period))
        lr_cap_momentum = min(_MAX_COMPENSATING_MOMENTUM, 1 - _MAX_AUTO_OUTER_LR / effective_lr)
        momentum = max(period_momentum, lr_cap_momentum) if orthogonalize else 0.0
        if self.outer_momentum != "auto":
            momentum = self.outer_momentum
        lr = min(_MAX_AUTO_OUTER_LR, effective_lr * (1 - momentum)) if orthogonalize else 1.0
        if self.outer_lr != "auto":
            lr = self.outer_lr
        return OuterRule(lr, momentum, self.error_feedback, orthogonalize)

    def decisions(self) -> dict[str, Any]:
        """Return the resolved values of `auto` options, which a checkpoint must preserve."""
        return {"orthogonalize": self.orthogonalizes}

    def resumed(self, decisions: Mapping[str, Any]) -> Self:
        """Keep orthogonalization off if the checkpoint did not use it, or does not record whether it did."""
        return self if decisions.get("orthogonalize") else self.preferring_plain_rule()

    def preferring_plain_rule(self) -> Self:
        """Return options with orthogonalization disabled, unless the user set it explicitly."""
        return self.model_copy(update={"orthogonalize": False}) if self.orthogonalize == "auto" else self

    def check(self, workers: int) -> None:
        if self.trace != "off":
            raise UserError(
                f"got trace={self.trace} with async_diloco, expected off: compressed updates cannot be replayed"
            )

    def blocks_of(self, dimension: int) -> int:
        """Return the maximum, since the transport allows one in-flight message per peer for each block counted here."""
        return MAX_DEFAULT_BLOCKS

    def message_slots(self, dimension: int) -> int:
        """Return the total send buffer memory, in units of 1 / `MAX_DEFAULT_BLOCKS` of the model size."""
        nbytes = dimension * torch.float32.itemsize
        return min(SEND_BUFFERS, math.ceil(SEND_BUFFERS * slot_bytes(nbytes) * MAX_DEFAULT_BLOCKS / nbytes))

    def receive_buffers(self, dimension: int, workers: int) -> int:
        return self.message_slots(dimension)

    def copies(self, dimension: int) -> float:
        """Return extra memory in multiples of the model size: global weights, optimizer state and message buffers."""
        optimizer_copies = 0.5 if self.orthogonalizes or self.outer_momentum in ("auto", 0) else 1.0
        return 1 + optimizer_copies + _PACKET_LOG_FRACTION + self.message_slots(dimension) / MAX_DEFAULT_BLOCKS

    def copies_on_device(self, dimension: int) -> float:
        """Return the extra device memory in multiples of the model size: one copy, for the global weights."""
        return 1.0

    def message_bytes(self, dimension: int, dtype: torch.dtype, buffers: int = 0) -> int:
        """Return the compressed size of a full-model update of `dimension` elements, `buffers` of them unquantized."""
        bits = 1 if self.bits == "auto" else self.bits
        return round_bytes(split_into_blocks(dimension - buffers, buffers), bits, dtype)

    def exchanges(self, workers: int) -> Schedule:
        """Describe the method for mixing-matrix analysis: workers send in turn, without momentum or compression."""
        period, rows = self.first_period, worker_rows(workers)
        outer_lr = 1.0 if self.outer_lr == "auto" else self.outer_lr
        return [
            SyncMixing(
                f"a packet of worker {row}, without compression",
                DiLoCoUpdate(row, rows, CENTER, outer_lr / workers),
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
            f" {INITIAL_PERIOD}"
        )
