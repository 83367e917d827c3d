"""Records of the message queue: message ids, unacknowledged messages, peers and counters."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from torch import Event

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.queue.peers import KnownPeer
from gosgd.gossip.communication.transports.base import Slot


class MessageId(NamedTuple):
    """Identifies a message: the `sequence`-th with this block of the weights from its sender to the receiver's rank."""

    sender: WorkerId
    receiver: WorkerId
    sequence: int
    block: int = 0


Write = Callable[[Slot | None, MessageId], Event | None]
"""Copies this worker's weights into a slot, unless an earlier message has them in its slot: then the slot is None.

Returns the event that completes the copy, None if it is complete."""
Merge = Callable[[Slot, float, int, MessageId], Event | None]
"""Merges a slot into this worker's weights with a weight in (0, 1]; the number is the sender's step.

Returns the event that completes the merge, None if it is complete."""


@dataclass(slots=True)
class PendingSend:
    """A message that its receiver has not acknowledged.

    Attributes:
        slot: index of the slot that holds it.
        location: the SLOT control word: index of the slot and format of the vector.
        shares: its mass.
        step: the sender's step when it was sent.
    """

    id: MessageId
    slot: int
    location: int
    shares: int
    step: int


Copies = dict[int, PendingSend]
"""Messages whose slots contain the current weights, by block."""


@dataclass(slots=True, eq=False)
class Peer(KnownPeer):
    """Another worker of the job, and the state of the two queues between it and this one.

    Attributes:
        pending: the messages to it that it has not acknowledged, by block.
        slot_lost: whether the slot of its last message was lost before its process had ended, as at a normal exit.
        next_block: the block with which to continue if it is joining, so that every block gets a slot in turn.
        net_sent: shares that this worker has sent to it, minus those that it has received from it.
    """

    pending: dict[int, PendingSend] = field(default_factory=dict)
    slot_lost: bool = False
    next_block: int = 0
    net_sent: int = 0


@dataclass(slots=True)
class Counters:
    """Numbers of messages since the start of a worker; of weights that are sent in blocks, the first block counts."""

    sent: int = 0
    received: int = 0
    returned: int = 0
    given_up: int = 0
    skipped_unread: int = 0
    skipped_no_slot: int = 0
    skipped_bandwidth: int = 0

    @property
    def skipped(self) -> int:
        """Pushes that were skipped because earlier messages were unread, in the same lane or in all slots."""
        return self.skipped_unread + self.skipped_no_slot
