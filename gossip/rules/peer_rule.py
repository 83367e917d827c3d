"""`PeerRule`, the base class for asynchronous algorithms that send their own messages."""

from random import Random
from typing import Any, Protocol

from torch import Tensor

from gosgd.gossip.rules.base import State, UpdateRule
from gosgd.utils.errors import ConfigError, suggestion


class PeerLink(Protocol):
    """A worker's connection to its peers. `random` is seeded per worker, and checkpointed."""

    random: Random

    @property
    def peers(self) -> list[int]:
        """The ranks of the living neighbours in `exchange.schedule`, sorted."""

    @property
    def pending(self) -> int:
        """The number of this worker's messages that their receivers have not read yet."""

    @property
    def time(self) -> float:
        """Seconds of training, simulated or real."""

    def send(self, peer: int, /, **fields: Any) -> bool:
        """Send a snapshot of tensors and plain values to a neighbour or to an earlier sender, without waiting.

        Returns False, and sends nothing, if the queue to this peer is full or the peer is disconnected.
        """


class MissingFieldError(ConfigError, AttributeError):
    """A rule has read a field that the sender did not set. As an `AttributeError`, it lets `hasattr` work."""


class PeerMessage:
    """A received message. Its attributes are the rank `sender`, and the fields that were passed to `link.send`."""

    def __init__(self, sender: int, fields: dict[str, Any]) -> None:
        self.sender = sender
        vars(self).update(fields)

    def __getattr__(self, name: str) -> Any:
        raise MissingFieldError(
            f"got message.{name}, expected one of this message's attributes: {', '.join(vars(self))}"
            + (suggestion(name, vars(self)) or f"; pass {name}= to link.send")
        )


class PeerRule(UpdateRule):
    """An asynchronous algorithm for the method `p2p`. It has the attributes, `init` and `gradient` of `UpdateRule`.

    After each optimizer step, gosgd calls `on_message` for every message that has arrived, and then, every `tau`
    steps, `after_step`. Messages between two workers arrive in order and at most once. A rule may keep or change
    `weights` and the tensors of a message.
    """

    def after_step(self, weights: Tensor, state: State, link: PeerLink) -> Tensor:
        """Send any messages, and return the new weights [D]."""
        return weights

    def on_message(self, weights: Tensor, message: PeerMessage, state: State, link: PeerLink) -> Tensor:
        """Handle a message, and return the new weights [D]. This is also called after this worker's last step."""
        raise ConfigError(f"got a message from worker {message.sender}, expected a method `on_message` to handle it")

    def on_disconnect(self, peer: int, state: State) -> None:
        """Stop expecting messages that may have been lost, because `peer` failed or left, or the job was resumed."""
