"""Copies between a model's parameters and the flat vectors that are passed to an `UpdateRule`.

Unlike `FlatParameters.vector`, these have no padding, no buffers and no memory format. Padding would change norms,
means and top-k selections.
"""

import torch
from torch import Tensor

from gosgd.gossip.weights.flat_parameters import FlatParameters


class ParameterVectors:
    """Reads and writes the exchanged parameters and their gradients. Use it under `torch.no_grad`.

    Args:
        block: the elements of the flat vector to cover; by default all.

    Attributes:
        shapes: by name. A parameter that the block cuts is flat, in the order of its memory.
    """

    def __init__(self, flat: FlatParameters, block: slice | None = None) -> None:
        self._flat = flat
        start, stop, _ = (block or slice(None)).indices(flat.parameter_size)
        self._span = slice(start, stop)
        self._parts: list[tuple[Tensor, slice | None]] = []
        self.shapes: dict[str, torch.Size] = {}
        for name, parameter, offset in zip(flat.parameter_shapes, flat.parameters, flat.parameter_starts, strict=True):
            first, end = max(0, start - offset), min(parameter.numel(), stop - offset)
            if first < end:
                is_whole = end - first == parameter.numel()
                self._parts.append((parameter, None if is_whole else slice(first, end)))
                self.shapes[name] = parameter.shape if is_whole else torch.Size([end - first])
        self.sizes = [shape.numel() for shape in self.shapes.values()]
        self.size = sum(self.sizes)

    def weights(self) -> Tensor:
        """Return a flattened copy of the parameters."""
        return self._join(self._parameters())

    def mask(self, names: set[str]) -> Tensor:
        """Return which elements belong to the parameters with these names."""
        mask = self._flat.vector.new_empty(self.size, dtype=torch.bool)
        for name, part in zip(self.shapes, self._split(mask), strict=True):
            part.fill_(name in names)
        return mask

    def copy_weights_to(self, vector: Tensor) -> None:
        torch._foreach_copy_(self._split(vector), self._parameters())

    def gradient(self) -> Tensor:
        """Return a flattened copy of the gradients, with zeros for the parameters that have none."""
        return self._join(self._dense_gradients())

    def set_weights(self, vector: Tensor) -> None:
        torch._foreach_copy_(self._parameters(), self._split(vector))
        self._record_change()

    def add_to_weights(self, vector: Tensor) -> None:
        torch._foreach_add_(self._parameters(), self._split(vector))
        self._record_change()

    def _record_change(self) -> None:
        self._flat.synchronize()
        self._flat.write_back(self._span)  # so this worker's DDP ranks get the new weights

    def set_gradient(self, vector: Tensor) -> None:
        torch._foreach_copy_(self._dense_gradients(), self._split(vector))

    def _parameters(self) -> list[Tensor]:
        return [_cut(parameter, span) for parameter, span in self._parts]

    def _dense_gradients(self) -> list[Tensor]:
        gradients = []
        for parameter, span in self._parts:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            elif parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_dense()
            if span is not None and parameter.grad.stride() != parameter.stride():
                parameter.grad = torch.empty_like(parameter).copy_(parameter.grad)
            gradients.append(_cut(parameter.grad, span))
        return gradients

    def _join(self, tensors: list[Tensor]) -> Tensor:
        # The empty tensor gives every block the dtype of the whole model.
        return torch.cat([self._flat.vector[:0], *(tensor.reshape(-1) for tensor in tensors)])

    def _split(self, vector: Tensor) -> list[Tensor]:
        parts = zip(torch.split(vector, self.sizes), self.shapes.values(), strict=True)
        return [part.view(shape) for part, shape in parts]


def _cut(tensor: Tensor, span: slice | None) -> Tensor:
    if span is None:
        return tensor
    return tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True)).view(-1)[span]
