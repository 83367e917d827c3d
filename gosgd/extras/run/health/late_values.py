"""Values of a device that reach the host without a wait for it."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


class LateValues:
    """A copy of a small tensor. On a GPU it arrives when the kernels before it have run."""

    def __init__(self, tensor: Tensor) -> None:
        self._copy = tensor.detach().to("cpu", non_blocking=tensor.is_cuda)
        self._event = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None

    @property
    def have_arrived(self) -> bool:
        """Whether `read` returns at once."""
        return self._event is None or bool(self._event.query())

    def read(self) -> Any:
        """Return the values as `Tensor.tolist` does."""
        if self._event is not None and not self.have_arrived:
            self._event.synchronize()
        return self._copy.tolist()
