"""The copy of the weights that a rule's hooks work on."""

import weakref
from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gosgd.gossip.methods.p2p.memory_pool import MemoryPool
from gosgd.gossip.rules.execution.parameter_vectors import ParameterVectors
from gosgd.gossip.weights.flat_parameters import FlatParameters


class WorkingCopy:
    """On a CPU, consecutive hooks share one copy as long as they change it in place and keep no reference to it."""

    def __init__(self, flat: FlatParameters, pool: MemoryPool) -> None:
        self._vectors = ParameterVectors(flat)
        self._pool = pool
        self._is_cpu = flat.vector.is_cpu
        self._dtype = flat.vector.dtype
        self._memory: NDArray[np.uint8] | None = None  # holds weights that the model does not have yet

    @torch.no_grad()
    def apply(self, hook: Callable[[Tensor], Tensor]) -> None:
        """Replace the weights with `hook(weights)`. The model may not have them until `write_back`."""
        if not self._is_cpu:
            self._vectors.set_weights(hook(self._vectors.weights()))
            return
        if self._memory is None:
            self._memory = self._pool.take(self._vectors.size * self._dtype.itemsize)
            self._vectors.copy_weights_to(self._as_tensor(self._memory))
        loan = self._memory.view()  # lives as long as any tensor that the hook derives from its argument
        loan_ref = weakref.ref(loan)
        result = hook(self._as_tensor(loan))
        if result.data_ptr() != loan.ctypes.data or not result.is_contiguous():
            self._memory = None
            self._vectors.set_weights(result)
        del loan, result
        if loan_ref() is not None:
            self.write_back()

    def write_back(self) -> None:
        if self._memory is not None:
            with torch.no_grad():
                self._vectors.set_weights(self._as_tensor(self._memory))
            self._memory = None

    def _as_tensor(self, memory: NDArray[np.uint8]) -> Tensor:
        return torch.frombuffer(memory, dtype=self._dtype)
