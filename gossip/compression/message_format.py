"""The bytes of a compressed message for one block: the compressor's tensors, followed by the module buffers."""

import torch
from torch import Tensor

from gosgd.gossip.compression.base import InPlaceCompressor, Placement, Tensors, TensorSpec


class PackedTensors:
    """The positions of several tensors in one array of `nbytes` bytes."""

    def __init__(self, specs: tuple[TensorSpec, ...]) -> None:
        self.specs = specs
        self.nbytes = 0
        self._spans = []
        for spec in specs:
            # A view needs an offset that is a multiple of its element size, even if it is empty.
            start = self.nbytes + -self.nbytes % spec.dtype.itemsize if spec.nbytes else 0
            self._spans.append(slice(start, start + spec.nbytes))
            self.nbytes = max(self.nbytes, start + spec.nbytes)

    def views(self, packed: Tensor) -> Tensors:
        raw = packed if packed.dtype == torch.uint8 else packed.view(torch.uint8)
        views = []
        # Skip the views that would change nothing. For a small message, they are a noticeable part of its cost.
        for span, (shape, dtype) in zip(self._spans, self.specs, strict=True):
            section = raw[span] if dtype == torch.uint8 else raw[span].view(dtype)
            views.append(section if len(shape) == 1 else section.view(shape))
        return tuple(views)


class MessageFormat(PackedTensors):
    """The layout of a block's message.

    Module buffers are not compressed, because a small running variance could become zero and constants would change.

    Attributes:
        scalable_bytes: the size without headers and padding, which `simulate.model_size` must not multiply.
    """

    def __init__(self, compressor: InPlaceCompressor, placement: Placement, buffers: TensorSpec) -> None:
        self.placement = placement
        self.scalable_bytes = (compressor.scalable_bytes(placement) if placement.numel else 0) + buffers.nbytes
        super().__init__((*(compressor.message_spec(placement) if placement.numel else ()), buffers))

    def split(self, message: Tensor) -> tuple[Tensors, Tensor]:
        """Return views of the compressor's tensors, and of the module buffers."""
        views = self.views(message)
        return views[:-1], views[-1]
