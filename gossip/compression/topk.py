"""Top-k sparsification."""

from torch import Tensor

from gosgd.gossip.compression.base import Compressor, Tensors


class TopK(Compressor):
    """Sends the `fraction` of the values with the largest magnitudes, and their indices."""

    def __init__(self, fraction: float = 0.01) -> None:
        if not 0 < fraction <= 1:
            raise ValueError(f"got fraction={fraction}, expected above 0 and at most 1")
        self.fraction = fraction

    def encode(self, vector: Tensor) -> Tensors:
        indices = vector.abs().topk(max(1, round(self.fraction * len(vector))), sorted=False).indices
        return vector[indices], indices.int() if len(vector) <= 2**31 else indices

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        values, indices = message
        return values.new_zeros(len(like)).scatter_(0, indices.long(), values)
