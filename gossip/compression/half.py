"""The 16-bit floating-point formats, which round to the nearest value."""

from typing import ClassVar

import torch
from torch import Tensor

from gosgd.gossip.compression.base import Placement, RoundingCompressor, Tensors, TensorSpec, Workspace
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.vector_copies import conversion_chunk_size, copy_and_measure, lerp_or_copy

_FLOAT16_MAX = torch.finfo(torch.float16).max


def _scratch(vector: Tensor, seed: int | str) -> Tensor:
    return vector.new_empty(conversion_chunk_size(vector))


class _HalfPrecision(RoundingCompressor):
    dtype: ClassVar[torch.dtype]
    memory_passes = 4

    def _message_dtype(self, dtype: torch.dtype) -> torch.dtype:
        return self.dtype if self.dtype.itemsize < dtype.itemsize else dtype

    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        return (TensorSpec((placement.numel,), self._message_dtype(placement.dtype)),)

    def bind(self, vector: Tensor, placement: Placement, workspace: Workspace) -> None:
        super().bind(vector, placement, workspace)
        self._scratch = workspace.shared(_scratch)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        message[0].copy_(vector)

    def encode_and_measure(self, vector: Tensor, message: Tensors) -> Tensor:
        return copy_and_measure(vector, message[0])

    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        (received,), scratch = message, self._scratch
        if distances is not None:
            distances.observe(vector, received)
        for chunk, rounded in zip(torch.split(vector, len(scratch)), torch.split(received, len(scratch)), strict=True):
            upcast = scratch[: len(chunk)].copy_(rounded)
            if rounded.dtype == torch.float16:  # an overflow arrives as infinity, which would never average out
                upcast.clamp_(-_FLOAT16_MAX, _FLOAT16_MAX)
            lerp_or_copy(chunk, upcast, weight)

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        decoded = message[0].to(like.dtype, copy=True)
        return decoded.clamp_(-_FLOAT16_MAX, _FLOAT16_MAX) if message[0].dtype == torch.float16 else decoded

    def squared_error(self, rows: Tensor) -> Tensor:
        # The actual error would be misleadingly small, because each merge pulls the weights towards rounded values.
        if self._message_dtype(rows.dtype) == rows.dtype:
            return rows.new_zeros(())
        spacing = rows.abs().log2().floor().exp2() * torch.finfo(self.dtype).eps
        return spacing.square().sum() / 12


class Float16(_HalfPrecision):
    """Sends float16 values, whose magnitude is at most 65,504. 16-bit weights are sent as they are."""

    dtype = torch.float16


class BFloat16(_HalfPrecision):
    """Sends bfloat16 values. 16-bit weights are sent as they are."""

    dtype = torch.bfloat16
