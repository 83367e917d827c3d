"""Implements the `link` argument of a `PeerRule` with one bounded queue per peer."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from numbers import Integral
from random import Random
from typing import Any

from torch import Tensor

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.channels import Channel, Channels
from gosgd.gossip.methods.p2p import records
from gosgd.gossip.methods.p2p.records import Kind
from gosgd.gossip.rules.peer_rule import PeerMessage
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.errors import ConfigError, UserError, describe

_QUEUED_MODELS = 2
_EXTRA_QUEUE_BYTES = 4 << 20
"""A peer's queue takes any two messages, such as a request and a reply, and more up to two models plus these bytes."""
_BUFFERS_FIELD = "module buffers"


@dataclass
class _Connection:
    channel: Channel
    message_ends: deque[int] = field(default_factory=deque)  # positions in the channel's byte stream

    def count_unread(self) -> int:
        bytes_read = self.channel.bytes_read
        while self.message_ends and self.message_ends[0] <= bytes_read:
            self.message_ends.popleft()
        return len(self.message_ends)


class ChannelLink:
    """Sends and receives a rule's messages; see `PeerLink`. Module buffers travel with them, and are averaged.

    Args:
        neighbours: the ranks that this worker may contact, or None for all.
        show: prints a message for the user.
    """

    def __init__(
        self,
        channels: Channels,
        flat: FlatParameters,
        neighbours: set[int] | None,
        seed: int,
        show: Callable[[str], None],
    ) -> None:
        self._channels = channels
        self._transport = transport = channels.transport
        self._flat = flat
        self._buffers = flat.vector[flat.parameter_size :]
        self._neighbours = neighbours
        self._show = show
        self._connections: dict[int, _Connection] = {}
        self._have_buffers: set[int] = set()
        self._start_time = 0.0
        all_others = set(range(transport.directory.founders)) - {transport.me.rank}
        self.known_ranks = set(all_others if neighbours is None else neighbours)
        self.random = Random(repr((seed, *transport.me)))
        self._peers: list[int] = []
        self.sent = self.received = self.skipped = 0

    # ---- used by rules

    @property
    def peers(self) -> list[int]:
        return [*self._peers]

    @property
    def pending(self) -> int:
        self._channels.read_acknowledgements(self._channels.peers)
        return sum(connection.count_unread() for connection in self._connections.values())

    @property
    def time(self) -> float:
        return self._transport.clock.now() - self._start_time

    def send(self, peer: int, /, *unnamed: Any, **fields: Any) -> bool:
        self._check_arguments(peer, unnamed, fields)
        if len(self._buffers) and peer not in self._have_buffers:
            fields[_BUFFERS_FIELD] = self._buffers
        try:
            parts = records.encode(Kind.MESSAGE, fields, self._flat.vector.device)
        except UserError as error:
            raise ConfigError(f"link.send: {error}") from None
        connection = self._connections.get(peer)
        if connection is None:
            return False
        self._channels.read_acknowledgements(self._channels.peers)
        if not self._has_room(connection, sum(map(len, parts))):
            self._count_skipped(peer)
            return False
        self._transport.clock.write_message(self._share_of(fields))
        self._channels.send_snapshot(connection.channel, parts)
        connection.message_ends.append(connection.channel.bytes_queued)
        self._have_buffers.add(peer)
        self.sent += 1
        return True

    def _share_of(self, fields: dict[str, Any]) -> float:
        """Return the size of a message's tensors in models."""
        return sum(value.nbytes for value in fields.values() if isinstance(value, Tensor)) / self._flat.vector.nbytes

    def _check_arguments(self, peer: Any, unnamed: tuple[Any, ...], fields: dict[str, Any]) -> None:
        if not isinstance(peer, Integral) or int(peer) not in self.known_ranks:
            raise ConfigError(
                f"link.send: got the peer {describe(peer)} on worker {self._transport.me.rank}, expected message.sender"
                f" or one of link.peers, which are {self._peers}"
            )
        if unnamed:
            raise ConfigError("link.send: got a value without a name, expected fields such as weights=weights")
        if "sender" in fields:
            raise ConfigError("link.send: got the field `sender`, which gosgd sets itself, expected another name")

    def _has_room(self, connection: _Connection, nbytes: int) -> bool:
        channel = connection.channel
        excess = channel.bytes_queued - channel.bytes_read + nbytes - _QUEUED_MODELS * self._flat.vector.nbytes
        fits = self._transport.clock.simulated_bytes(excess) <= _EXTRA_QUEUE_BYTES
        return connection.count_unread() < _QUEUED_MODELS or fits

    def _count_skipped(self, peer: int) -> None:
        self.skipped += 1
        if self.skipped == 1:
            self._show(
                f"warning: the send queue from worker {self._transport.me.rank} to worker {peer} is full, so link.send"
                " skips messages and returns False; increase exchange.tau, or send only while link.pending is small"
            )

    # ---- used by the exchange

    def set_time(self, seconds: float) -> None:
        """Continue from the time of a checkpoint or a peer. A simulated clock does so itself."""
        if not self._transport.clock.simulated:
            self._start_time = self._transport.clock.now() - seconds

    def update(self) -> list[int]:
        """Refresh `peers` before a round of hooks, and return the ranks whose connections were lost."""
        self._have_buffers.clear()
        expected = set(self._channels.expected())
        lost_ranks = sorted(rank for rank, item in self._connections.items() if item.channel not in expected)
        for rank in lost_ranks:
            del self._connections[rank]
        self._peers = []
        for channel in self._channels.reachable():
            rank = channel.member.rank
            if channel.state() == State.ACTIVE and (self._neighbours is None or rank in self._neighbours):
                self._connect(channel)
                self._peers.append(rank)
        self._peers.sort()
        return lost_ranks

    def _connect(self, channel: Channel) -> None:
        if (rank := channel.member.rank) not in self._connections:
            self._connections[rank] = _Connection(channel)
            self.known_ranks.add(rank)

    def deliver(self, sender: Channel, fields: dict[str, Any], handle: Callable[[PeerMessage], None]) -> None:
        """Pass a message to `handle`. Buffers are averaged afterwards, so that a reply carries the unmixed values."""
        self._connect(sender)
        self.received += 1
        self._transport.clock.merge_message(self._share_of(fields))
        buffers = fields.pop(_BUFFERS_FIELD, None)
        handle(PeerMessage(sender.member.rank, fields))
        if buffers is not None:
            self._buffers.lerp_(buffers, 0.5)
            self._flat.write_back(slice(self._flat.parameter_size, self._flat.dimension))
