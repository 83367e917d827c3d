"""Callbacks that tell the launcher when an `Exchange` in a user's script starts and finishes training."""

from collections.abc import Callable
from typing import Any

from torch import nn


class StoppedByPeer(BaseException):
    """Exits `with gosgd.attach(...)` without an error, because the worker that runs evaluations has ended training."""


class Listener:
    """Receives the lifecycle events of an exchange. All callbacks are no-ops by default.

    Attributes:
        has_block: whether the `Exchange` is used as a context manager, and is therefore closed automatically.
    """

    has_block = False

    def begins_at(self, steps: int) -> int:
        """Return the step at which training starts. An override may load a newer checkpoint and return its step."""
        return steps

    def plans(self, total_steps: int) -> None:
        """Called with the planned number of steps, summed over all workers."""

    def has_loaded_consensus(self) -> bool:
        """Return whether this listener has already loaded the workers' averaged weights into the model."""
        return False

    def peer_evaluates(self) -> bool:
        """Return whether another worker evaluates the averaged model, in which case this worker must not."""
        return False

    def leaves(self) -> None:
        """Called after this worker's last step, before it waits for the other workers to finish."""

    def ends(self, last: bool) -> None:
        """Called when the `Exchange` closes normally, before it frees memory. `last`: this worker has the result."""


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
