"""Copies small tensors from the GPU to the CPU without synchronizing."""

from typing import Any

import torch
from torch import Tensor


class LateValues:
    """An asynchronous CPU copy of a small tensor. On a GPU, it completes after the kernels queued before it."""

    def __init__(self, tensor: Tensor) -> None:
        self._copy = tensor.detach().to("cpu", non_blocking=tensor.is_cuda)
        self._event = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None

    @property
    def have_arrived(self) -> bool:
        """Whether the copy has completed, so that `read` will not block."""
        return self._event is None or bool(self._event.query())

    def read(self) -> Any:
        """Wait for the copy to complete, and return its values as `Tensor.tolist` does."""
        if self._event is not None and not self.have_arrived:
            self._event.synchronize()
        return self._copy.tolist()
