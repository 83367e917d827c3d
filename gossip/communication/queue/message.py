"""Data types of the message queue: messages and their payload, pending sends, per-peer state and counters."""

from abc import ABC, abstractmethod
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


class Message(NamedTuple):
    """A message that a worker must merge. It is one of its own if that could not be delivered."""

    id: MessageId
    mass: int
    step: int  # the sender's step at send time
    slot: Slot | None  # None if the weights are unreadable or have diverged, so that only the mass is merged
    is_own: bool = False

    @property
    def has_peer_weights(self) -> bool:
        return self.slot is not None and not self.is_own


class Payload(ABC):
    """The contents of messages. A write or a merge returns its GPU event, or None if it is already done.

    Attributes:
        needs_own_weights: whether a compressed message can only be decoded with the receiver's own weights.
    """

    needs_own_weights = False

    def begin_batch(self) -> None:  # noqa: B027 (optional)
        """Note that the weights may have changed, and stay as they are for the writes up to the next call."""

    @abstractmethod
    def write(self, slot: Slot | None, message_id: MessageId) -> Event | None:
        """Copy a block of the weights into a message buffer. `slot` is None if a filled buffer is reused."""

    def approve(self, message_id: MessageId) -> bool:
        """Return whether a message whose write has completed may be sent. Diverged weights must not be."""
        return True

    @abstractmethod
    def merge(self, slot: Slot, weight: float, step: int, message_id: MessageId) -> Event | None:
        """Set a block of the weights to (1 - weight) * block + weight * slot. `step` is that of the sender."""

    def finish_merges(self) -> None:  # noqa: B027 (optional)
        """Complete the merges that have only copied their message so far. This follows each series of merges."""


@dataclass(slots=True)
class PendingSend:
    """A message that its receiver has not acknowledged."""

    id: MessageId
    slot: int  # index of the message buffer
    slot_descriptor: int  # packed buffer index and wire format
    shares: int  # push-sum weight of the message
    step: int  # the sender's step at send time
    announced_at: float | None = None  # when a paced message leaves for another host


Batch = dict[int, PendingSend]
"""The messages sent since the weights last changed, by block. Additional sends reuse their buffers without a copy."""


@dataclass(slots=True, eq=False)
class Peer(KnownPeer):
    """Per-peer state of the message queue."""

    pending: dict[int, PendingSend] = field(default_factory=dict)  # unacknowledged messages to the peer, by block
    read_steps: int = 0  # the sender's steps for which the last acknowledged messages were unread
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
