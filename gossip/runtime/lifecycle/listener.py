"""Hooks with which a launcher follows the exchange that a user's script builds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn


class StoppedByPeer(BaseException):
    """Ends the `with` block of an exchange in order, because the worker that evaluates has ended the training."""


class Listener:
    """Is told about the life cycle of one exchange. This one does nothing.

    Attributes:
        has_block: whether a `with` statement will close the exchange.
    """

    has_block = False

    def begins_at(self, steps: int) -> int:
        """Return the steps that the weights contain at the start. The listener may load newer weights first."""
        return steps

    def plans(self, total_steps: int) -> None:
        """Take note of the steps that all workers together will make."""

    def has_lent_consensus(self) -> bool:
        """Return whether the listener has given the model the consensus weights."""
        return False

    def leaves_evaluation_to_another(self) -> bool:
        """Return whether another worker evaluates the present consensus, although it may no longer train."""
        return False

    def leaves(self) -> None:
        """React to the end of this worker's steps, before it waits for those of the others."""

    def ends(self, last: bool) -> None:
        """React to the orderly end of the exchange, before its memory is released.

        Args:
            last: whether this worker's model is the consensus.
        """


Adopter = Callable[[Any, nn.Module], Listener | None]
"""Gets a new exchange and its model. It returns a listener, or None if the exchange does not concern it."""

_adopters: list[Adopter] = []


def follow_exchanges(adopt: Adopter) -> None:
    """Offer every exchange that this process builds from now on to `adopt`."""
    _adopters.append(adopt)


def listener_of(exchange: Any, model: nn.Module) -> Listener:
    """Return the listener of a new exchange. It does nothing unless `follow_exchanges` has named another one."""
    for adopt in _adopters:
        listener = adopt(exchange, model)
        if listener is not None:
            return listener
    return Listener()
