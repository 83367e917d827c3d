"""Callbacks through which the launcher observes an exchange created by a user's script."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn


class StoppedByPeer(BaseException):
    """Raised to exit the exchange's `with` block gracefully when the evaluating worker has stopped training."""


class Listener:
    """Receives the lifecycle events of an exchange. All callbacks are no-ops by default.

    Attributes:
        has_block: whether a `with` statement will close the exchange.
    """

    has_block = False

    def begins_at(self, steps: int) -> int:
        """Return the step at which training starts. An override may load a newer checkpoint and return its step."""
        return steps

    def plans(self, total_steps: int) -> None:
        """Called with the planned number of steps, summed over all workers."""

    def has_loaded_consensus(self) -> bool:
        """Return whether the listener has already loaded the consensus weights into the model."""
        return False

    def peer_evaluates(self) -> bool:
        """Return whether another worker, possibly no longer training, evaluates the current consensus model."""
        return False

    def leaves(self) -> None:
        """Called after this worker's last step, before it waits for the other workers to finish."""

    def ends(self, last: bool) -> None:
        """Called on a graceful close, before memory is freed. `last` is true if this worker holds the final model."""


ListenerFactory = Callable[[Any, nn.Module], Listener | None]
"""Creates a listener for a new exchange and its model, or returns None to ignore that exchange."""

_listener_factories: list[ListenerFactory] = []


def register_listener_factory(factory: ListenerFactory) -> None:
    """Register a listener factory that is called for every exchange that this process creates afterwards."""
    _listener_factories.append(factory)


def create_listener(exchange: Any, model: nn.Module) -> Listener:
    """Return the first listener that a registered factory creates for this exchange, or a no-op listener."""
    for factory in _listener_factories:
        listener = factory(exchange, model)
        if listener is not None:
            return listener
    return Listener()
