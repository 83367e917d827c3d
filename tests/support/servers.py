"""Servers of the central variable, and clients without a model."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server.client import CentralClient, LocalAddress
from gosgd.gossip.communication.parameter_server.server import Server
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

D = 1000


class Mute(Server):
    """Server that dies after its third move, before it answers."""

    def _answer(self, client, message):
        answer = super()._answer(client, message)
        if answer.get("number") == 3:
            os._exit(1)
        return answer


class ServerThread:
    """Server in a thread of this process."""

    def __init__(self, directory: ShmDirectory, restarts: bool = False, **options: Any) -> None:
        self.figures: list[Any] = []
        report = lambda version, found: self.figures.append(found)  # noqa: E731
        self.server = Server(directory, restarts, report, **options)
        self.thread = threading.Thread(target=self.server.run, daemon=True)
        self.thread.start()

    def join(self) -> None:
        """Wait until the server has ended."""
        self.thread.join(30)
        assert not self.thread.is_alive()

    def end(self) -> None:
        """Stop the server and wait for its end."""
        self.server.end()
        self.join()


class ServerInProcess:
    """Server in a separate process that can be restarted."""

    def __init__(self, path: str, kind: type[Server] = Server, **options: Any) -> None:
        server = kind(ShmDirectory.open(path), restarts=True, **options)
        threading.Thread(target=server.run, daemon=True).start()


class Pusher:
    """Worker that only moves the central variable."""

    def __init__(self, path: str, rank: int, dimension: int) -> None:
        self.client = client_of(ShmDirectory.open(path), rank, dimension, patient=True)
        self.client.join(torch.zeros(dimension), 0)

    def push(self, count: int) -> list[int]:
        """Add ones to w~; return the numbers of the moves."""
        return push(self.client, count)

    def pull(self, count: int) -> tuple[list[int], Tensor]:
        """See `pull`."""
        return pull(self.client, count)

    def peek(self) -> Tensor:
        """Current w~."""
        return self.client.peek().clone()


def client_of(
    job: ShmDirectory, rank: int = 0, dimension: int = D, fingerprint: int = 0, **options: Any
) -> CentralClient:
    """Client of a new worker on this host."""
    transport = SharedMemory(job, rank, VectorSpec(dimension, fingerprint=fingerprint))
    return CentralClient(transport, dimension, LocalAddress(transport), **options)


def push(client: CentralClient, count: int) -> list[int]:
    """Add ones to w~; return the numbers of the moves."""
    return [client.flush(torch.ones_like(client.buffer), 1.0) for _ in range(count)]


def pull(client: CentralClient, count: int) -> tuple[list[int], Tensor]:
    """Make elastic moves, adding 1 to the own weights before each; return their numbers and the weights."""
    w, numbers = torch.zeros_like(client.buffer), []
    for _ in range(count):
        w.add_(1.0)
        numbers.append(client.elastic(w, 0.25))
        w.sub_(client.buffer, alpha=0.25)
    return numbers, w


def check_moves(pushes: bool, found: Sequence[Any], center: Tensor, count: int) -> None:
    """Assert that each of `count` moves of two workers was made exactly once.

    Args:
        pushes: whether moves add ones to w~; elastic moves preserve the sum of w~ and all workers.
        found: numbers of the moves of each worker; for elastic moves with its weights.
        center: final w~.
    """
    if pushes:
        assert sorted(found[0] + found[1]) == list(range(1, 2 * count + 1))
        assert set(center.tolist()) == {2.0 * count}
    else:
        assert sorted(found[0][0] + found[1][0]) == list(range(1, 2 * count + 1))
        total = center + found[0][1] + found[1][1]
        torch.testing.assert_close(total, torch.full_like(total, 2.0 * count), rtol=1e-4, atol=0.0)
