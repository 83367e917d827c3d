"""Options of `async_diloco`, with the sizes and the schedule that follow from them."""

from __future__ import annotations

import math
from fractions import Fraction
from typing import Annotated, Any, Literal

import torch
from pydantic import Field

from gosgd.configs.support.errors import UserError
from gosgd.gossip.communication_matrices import CENTER, Schedule, ShareUpdate, Together, all_workers
from gosgd.gossip.diloco.packets import round_bytes, split_into_blocks
from gosgd.gossip.diloco.period import SHORTEST_PERIOD
from gosgd.gossip.membership.member import MAX_BLOCKS
from gosgd.gossip.methods.method_config import MethodConfig

SLOTS = 16
RECEIVE_BUFFERS = 16
_SLOTS_IN_A_COPY = 128
_PAGE = 4096
_SMALL_SLOT, _LARGEST_SLOT = 256 << 10, 32 << 20
_USUALLY_KEPT = 0.25
"""Copies of the weights in the packets that a worker keeps until all have reported them."""


def slot_bytes(weight_bytes: int) -> int:
    """Return the size of a slot. Those of small models are larger in proportion, so that a base arrives sooner."""
    wanted = max(weight_bytes // _SLOTS_IN_A_COPY, min(weight_bytes // MAX_BLOCKS, _SMALL_SLOT), 1)
    return min(_LARGEST_SLOT, -(-wanted // _PAGE) * _PAGE)


class AsyncDiLoCoConfig(MethodConfig):
    """Options of `async_diloco`.

    Attributes:
        period: local steps between two packets with the same block of the weights. `auto` is the shortest period that
            the link to other hosts carries without a queue, and at least 10. A period that the link cannot carry is
            lengthened, with a warning.
        outer_lr: factor on the mean of the workers' updates.
        outer_momentum: Nesterov momentum over the updates of successive periods. The base then moves
            outer_lr / (1 - outer_momentum) times as far as the workers.
        error_feedback: fraction of what a packet has left out that goes into the next one. With 1 every update arrives
            in full, but parts of it many periods late.
        bits: for each parameter in a packet, without 3 % for scales.
        start_timeout_s: longest wait for the other workers' processes at the start.
    """

    method: Literal["async_diloco"] = "async_diloco"
    period: Annotated[int, Field(ge=1, le=1_000_000)] | Literal["auto"] = "auto"
    outer_lr: float = Field(default=1.0, gt=0, le=2)
    outer_momentum: float = Field(default=0.0, ge=0, lt=1)
    error_feedback: float = Field(default=1.0, ge=0, le=1)
    bits: int = Field(default=1, ge=1, le=2)
    start_timeout_s: float = Field(default=120.0, gt=0)

    @property
    def first_period(self) -> int:
        """The period with which a job begins, and for which its figures are computed."""
        return SHORTEST_PERIOD if self.period == "auto" else self.period

    def check(self, workers: int) -> None:
        """Refuse a trace."""
        if self.trace != "off":
            raise UserError(
                f"got trace={self.trace} with async_diloco, expected off: compressed updates cannot be replayed"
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
        state = 1.0 if self.outer_momentum else 0.5
        return 1 + state + _USUALLY_KEPT + self.message_slots(dimension) / MAX_BLOCKS

    def copies_on_device(self, dimension: int) -> float:
        """Return 1, for the base."""
        return 1.0

    def message_bytes(self, dimension: int, dtype: torch.dtype, buffers: int = 0) -> int:
        """Return the bytes of one packet of every block, for D elements of which the last `buffers` are buffers."""
        return round_bytes(split_into_blocks(dimension - buffers, buffers), self.bits, dtype)

    def exchanges(self, workers: int) -> Schedule:
        """Return one packet of each worker in a period, at even distances, without compression and momentum."""
        period, rows = self.first_period, all_workers(workers)
        return [
            Together(
                f"a packet of worker {row}, without compression",
                ShareUpdate(row, rows, CENTER, self.outer_lr / workers),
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
        return f"period auto: a job follows its link; the figures are for the shortest period, {SHORTEST_PERIOD}"
