"""Recycles model-sized host memory, because touching new pages costs several times as much as a copy."""

import weakref
from collections import deque

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gosgd.gossip.communication.queue.copy_backends import MemoryPinner
from gosgd.gossip.communication.transports.remote.nixl import page_aligned_tensor
from gosgd.gossip.methods.p2p.options import HEADER_ROOM

_MAX_IDLE_BUFFERS = 3


class MemoryPool:
    """Lends out arrays. Memory returns once nothing refers to it, so a rule can keep its arguments."""

    def __init__(self, weight_bytes: int, pinner: MemoryPinner | None = None) -> None:
        self._pinner = pinner
        self._buffer_bytes = weight_bytes + HEADER_ROOM
        self._idle: deque[Tensor] = deque(maxlen=_MAX_IDLE_BUFFERS)

    def take(self, nbytes: int) -> NDArray[np.uint8]:
        """Return an uninitialized array."""
        if not self._buffer_bytes // 2 < nbytes <= self._buffer_bytes:
            return np.empty(nbytes, np.uint8)
        memory = self._idle.pop() if self._idle else self._allocate()
        array = np.frombuffer(memory.numpy().data, np.uint8, nbytes)
        weakref.finalize(array, self._idle.append, memory)
        return array

    def _allocate(self) -> Tensor:
        if self._pinner is None:
            return torch.from_numpy(np.empty(self._buffer_bytes, np.uint8))  # NumPy asks for huge pages
        memory = page_aligned_tensor(self._buffer_bytes, dtype=torch.uint8)
        self._pinner.request(memory)
        return memory
