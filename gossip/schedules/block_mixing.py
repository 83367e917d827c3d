"""The life cycle of all synchronous exchanges: a block's transfer starts at one step, and is applied at another.

A blocking exchange is applied at the step at which it starts, and an unstreamed model is a single block.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.runtime.devices.transfer_pipeline import ChunkTransfer
from gosgd.gossip.schedules.neighbour_exchange import StoreChunk

_CHECKPOINTED_FIELDS = ("due", "mass_ratio", "masses", "simulated_ends", "lead")


@dataclass
class PendingTransfer:
    """The exchange of one block, from the method's plan until its result is applied. A resume restores no function."""

    due: int  # the step at which the result is applied
    mix: Callable[[Tensor, StoreChunk], Sequence[ChunkTransfer]] | None = None  # plans one bucket of a snapshot
    check: Callable[[], None] | None = None  # raises if the workers' mixing matrices differ
    mass_ratio: float = 1.0  # this worker's push-sum weight before the exchange, divided by its weight afterwards
    masses: list[float] = field(default_factory=list)  # push-sum weights of all workers after the exchange
    simulated_ends: list[float] = field(default_factory=list)  # simulated completion time of each worker's transfer
    lead: int = 0  # identifies the block; see streaming.py
    report: Callable[[], None] = lambda: None  # reports the traffic of all calls of `mix`
    mix_in_place: Callable[[], None] = lambda: None  # mixes the model's own block, and reports the traffic
    op: Mix | None = None  # the matrix, for an update rule

    def state_dict(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in _CHECKPOINTED_FIELDS}


class BlockMixing:
    """Carries out transfers in place, at once. `DelayedMixing` and `RuleMixing` do so on snapshots.

    Attributes:
        in_flight: at most one transfer for each block, by the block's lead, oldest first.
    """

    def __init__(self) -> None:
        self.in_flight: dict[int, PendingTransfer] = {}

    def advance(self, next_transfer: PendingTransfer | None, lead: int = 0) -> None:
        """Apply the block's transfer to the weights, if it has one. `next_transfer` is the one that starts next."""
        self.in_flight.pop(lead, None)

    def start(self, transfer: PendingTransfer) -> None:
        """Start a transfer. The traffic that this call reports determines its duration in simulated time."""
        transfer.mix_in_place()
        self.in_flight[transfer.lead] = transfer

    def close(self) -> None:
        """End any background threads."""
