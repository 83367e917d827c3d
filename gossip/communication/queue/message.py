"""Data types of the message queue: message ids, pending sends, per-peer state and counters."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from torch import Event

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.queue.peers import KnownPeer
from gosgd.gossip.communication.transports.base import Slot


class MessageId(NamedTuple):
    """Identifies a message. `sequence` counts separately for each sender, receiver rank and weight block."""

    sender: WorkerId
    receiver: WorkerId
    sequence: int
    block: int = 0


WriteCallback = Callable[[Slot | None, MessageId], Event | None]
"""Callback that copies the local weights into a message buffer. It gets None if an already filled buffer is reused.
Returns the completion event, or None if the copy is already done."""
MergeCallback = Callable[[Slot, float, int, MessageId], Event | None]
"""Callback (buffer, mixing coefficient in (0, 1], sender's step, message id) that averages a message into the model.
Returns the completion event, or None if the merge is already done."""


@dataclass(slots=True)
class PendingSend:
    """A message that its receiver has not acknowledged."""

    id: MessageId
    slot: int  # index of the message buffer
    slot_descriptor: int  # packed buffer index and wire format
    shares: int  # push-sum weight of the message
    step: int  # the sender's step at send time
    announced_at: float | None = None  # when a paced message leaves for another host


ReusableSends = dict[int, PendingSend]
"""Unacknowledged messages by block index. Their buffers hold the current weights, so more sends need no new copy."""


@dataclass(slots=True, eq=False)
class Peer(KnownPeer):
    """Per-peer state of the message queue."""

    pending: dict[int, PendingSend] = field(default_factory=dict)  # unacknowledged messages to the peer, by block
    read_steps: int = 0  # the sender's steps for which the last acknowledged messages were unread
    slot_lost: bool = False  # a message buffer of this peer could not be mapped; retry once the peer has exited
    next_block: int = 0  # next block of the model to send if the peer has just joined and needs weights
    net_sent: int = 0  # push-sum weight sent to the peer minus the weight received from it


@dataclass(slots=True)
class Counters:
    """Message counts since the worker started. If weights are sent in blocks, only the first block is counted."""

    sent: int = 0
    received: int = 0
    returned: int = 0  # messages reclaimed because the receiver exited without reading them
    given_up: int = 0  # messages marked as lost
    skipped_unread: int = 0  # sends skipped because the peer had not read the previous message
    skipped_no_slot: int = 0
    skipped_bandwidth: int = 0

    @property
    def skipped(self) -> int:
        """Number of sends skipped because the peer had not read the previous message or no send buffer was free."""
        return self.skipped_unread + self.skipped_no_slot
