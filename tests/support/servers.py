"""Parameter servers, and clients that update the central variable without having a model."""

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
    """A server that dies after applying its third update, before it sends the reply."""

    def _answer(self, client, message):
        answer = super()._answer(client, message)
        if answer.get("number") == 3:
            os._exit(1)
        return answer


class ServerThread:
    """A parameter server in a thread of this process."""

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
    """A parameter server for a separate process, so that a test can kill and restart it."""

    def __init__(self, path: str, kind: type[Server] = Server, **options: Any) -> None:
        server = kind(ShmDirectory.open(path), restarts=True, **options)
        threading.Thread(target=server.run, daemon=True).start()


class Pusher:
    """A worker without a model, which only updates the central variable."""

    def __init__(self, path: str, rank: int, dimension: int) -> None:
        self.client = client_of(ShmDirectory.open(path), rank, dimension, patient=True)
        self.client.join(torch.zeros(dimension), 0)

    def push(self, count: int) -> list[int]:
        """Add 1 to the central variable `count` times, and return the version numbers of the updates."""
        return push(self.client, count)

    def pull(self, count: int) -> tuple[list[int], Tensor]:
        """Make `count` elastic (EASGD) updates. Return their version numbers and this worker's weights."""
        return pull(self.client, count)

    def peek(self) -> Tensor:
        """Return a copy of the current central variable."""
        return self.client.peek().clone()


def client_of(
    job: ShmDirectory, rank: int = 0, dimension: int = D, fingerprint: int = 0, **options: Any
) -> CentralClient:
    """Return the parameter-server client of a new worker on this host."""
    transport = SharedMemory(job, rank, VectorSpec(dimension, fingerprint=fingerprint))
    return CentralClient(transport, dimension, LocalAddress(transport), **options)


def push(client: CentralClient, count: int) -> list[int]:
    """Add 1 to the central variable `count` times, and return the version numbers of the updates."""
    return [client.flush(torch.ones_like(client.buffer), 1.0) for _ in range(count)]


def pull(client: CentralClient, count: int) -> tuple[list[int], Tensor]:
    """Add 1 to the local weights and make an elastic update, `count` times. Return the versions and the weights."""
    w, numbers = torch.zeros_like(client.buffer), []
    for _ in range(count):
        w.add_(1.0)
        numbers.append(client.elastic(w, 0.25))
        w.sub_(client.buffer, alpha=0.25)
    return numbers, w


def check_moves(pushes: bool, found: Sequence[Any], center: Tensor, count: int) -> None:
    """Assert that the server applied each of the `count` updates of each of two workers exactly once.

    Args:
        pushes: true for the updates of `push`, which add 1 to the central variable. False for the elastic updates of
            `pull`, which preserve the sum of the central variable and all workers' weights.
        found: what `push` or `pull` returned for each worker.
        center: the final central variable.
    """
    if pushes:
        assert sorted(found[0] + found[1]) == list(range(1, 2 * count + 1))
        assert set(center.tolist()) == {2.0 * count}
    else:
        assert sorted(found[0][0] + found[1][0]) == list(range(1, 2 * count + 1))
        total = center + found[0][1] + found[1][1]
        torch.testing.assert_close(total, torch.full_like(total, 2.0 * count), rtol=1e-4, atol=0.0)
