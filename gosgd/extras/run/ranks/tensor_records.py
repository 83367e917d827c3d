"""Tensors as the bytes of a record. `torch.save` would take a hundred times as long for a single number."""

from __future__ import annotations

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
    """Return the size and the parts of a record with tensors and an object that describes them.

    The tensors are copied from their device one at a time, while the parts are read.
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
    """Return the object and the tensors in a record of `encode`. The tensors use the record's memory."""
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
