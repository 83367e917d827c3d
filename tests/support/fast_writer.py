"""Worker that publishes weights as fast as possible, to test concurrent readers."""

import time

import torch

from gosgd.gossip.communication.membership.published_weights import Publisher
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


class FastWriter:
    """Publishes vectors in which every element equals their step."""

    def __init__(self, directory: str, rank: int, dimension: int) -> None:
        self.transport = SharedMemory(ShmDirectory.open(directory), rank, VectorSpec(dimension))
        self.publisher = Publisher(self.transport)
        self.transport.appear()
        self.step = 0

    def write_one(self, mass: int = 0) -> None:
        self.step += 1
        self.publisher.publish(torch.full((self.transport.spec.dimension,), float(self.step)), self.step, [mass])

    def write(self, seconds: float) -> int:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.write_one(self.step * 3)
        return self.step
