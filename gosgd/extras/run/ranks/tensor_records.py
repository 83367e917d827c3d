"""Serializes tensors for board records. For a scalar, `torch.save` would be a hundred times slower."""

import math
import mmap
import pickle
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.ranks.board import Data

_ALIGNMENT = 16
_LENGTH_BYTES = 8


def encode(about: Any, tensors: Sequence[Tensor]) -> tuple[int, Iterator[Data]]:
    """Serialize `tensors` and their picklable metadata `about`. Return the total size and an iterator of chunks.

    The tensors are copied from their device one at a time, as the iterator is consumed.
    """
    header = pickle.dumps((about, [(tensor.dtype, tuple(tensor.shape)) for tensor in tensors]))
    header = len(header).to_bytes(_LENGTH_BYTES, "little") + header

    def parts() -> Iterator[Data]:
        yield header + bytes(-len(header) % _ALIGNMENT)
        for tensor in tensors:
            yield tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data
            yield bytes(-tensor.nbytes % _ALIGNMENT)

    sizes = [len(header), *(tensor.nbytes for tensor in tensors)]
    return sum(size + -size % _ALIGNMENT for size in sizes), parts()


def decode(record: bytearray | mmap.mmap) -> tuple[Any, list[Tensor]]:
    """Return the metadata and tensors that `encode` serialized. The tensors share memory with `record`."""
    end = _LENGTH_BYTES + int.from_bytes(record[:_LENGTH_BYTES], "little")
    about, layout = pickle.loads(record[_LENGTH_BYTES:end])
    tensors = []
    for dtype, shape in layout:
        start = end + -end % _ALIGNMENT
        count = math.prod(shape)
        end = start + count * dtype.itemsize
        if count:
            tensors.append(torch.frombuffer(record, dtype=dtype, count=count, offset=start).view(shape))
        else:
            tensors.append(torch.empty(shape, dtype=dtype, device="cpu"))
    return about, tensors
