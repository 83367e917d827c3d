"""GoSGD's algorithm and message queue on a bare transport, with test functions in place of a model."""

from collections.abc import Callable
from typing import Any

from gosgd.gossip.communication.queue.message import Payload
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.methods.gosgd.algorithm import PushSum
from gosgd.gossip.methods.gosgd.protocol import MessageQueue


def ignore(*arguments: Any) -> None:
    pass


class Functions(Payload):
    """A payload whose two methods are given as functions."""

    write = merge = staticmethod(ignore)

    def __init__(self, write: Callable[..., Any], merge: Callable[..., Any]) -> None:
        self.write, self.merge = write, merge


class ScriptedPushes:
    """The policy of a worker whose test calls `push` itself."""

    merged = staticmethod(ignore)


def push_sum(
    transport: Transport,
    mass: int,
    write: Callable[..., Any] = ignore,
    merge: Callable[..., Any] = ignore,
    **options: Any,
) -> PushSum:
    """Return a worker with a `MessageQueue` that has these options."""
    return PushSum(MessageQueue(transport, Functions(write, merge), **options), ScriptedPushes(), mass)


def receive(worker: PushSum) -> int:
    """Call `worker.receive`, and return the number of messages that it has merged."""
    messages = []

    def merge(message):
        messages.append(message)
        type(worker).merge(worker, message)

    worker.merge = merge
    try:
        worker.receive()
    finally:
        del worker.merge
    return len(messages)


def remove_dead(worker: PushSum) -> list:
    """Call `worker.remove_dead`, and return the ids of the peers that it has removed."""
    peers = worker.queue.peers
    worker.remove_dead()
    return [peer.member for peer in peers if peer not in worker.queue.peers]
