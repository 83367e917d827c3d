"""The journal's storage format: JSON descriptions of values, followed by their bytes. Reading it executes no code."""

import ctypes
import functools
import json
import struct
import zlib
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

_HEADER = struct.Struct("<qqqqQQ")
_LENGTH = struct.Struct("<Q")
_MAX_COMPRESSED_BYTES = 2**18
"""Larger blocks are stored uncompressed. They mostly hold floats, which compress slowly and poorly."""
_to_json = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
_from_json = json.JSONDecoder().raw_decode

OPEN = -1
"""The tick (see journal.py) of a frame written between two cuts. A journal whose `end` is `OPEN` is empty."""


class Key(NamedTuple):
    """Identifies a value that the script has seen, by its `Position.step` and a name made of call site and counter."""

    position: int
    name: str

    def beside(self, side: str) -> Key:
        """Return the key for state recorded just "before" or "after" this value, as given by `side`."""
        return Key(self.position, f"{side} {self.name}")


class Entry(NamedTuple):
    """One recorded value.

    Attributes:
        about: JSON-serializable data, which also describes the parts.
        parts: byte strings. Until the frame is written, a part may be a tensor still being copied from a device.
    """

    about: Any
    parts: Sequence[Any] = ()


class Frame(NamedTuple):
    """The serialized entries between two cuts (see journal.py).

    Attributes:
        number: the sequence number among the rank's frames.
        tick: the tick of the cut at which the frame ends.
        first, last: the lowest and highest position of its entries.
    """

    number: int
    tick: int
    first: int
    last: int
    text: bytes
    data: bytes

    @classmethod
    def of(cls, number: int, tick: int, entries: Collection[tuple[Key, Entry]]) -> Frame:
        """Serialize `entries` into a frame. A part that several entries share is stored once."""
        if not entries:
            return cls(number, tick, 0, 0, b"[]", b"")
        positions = [key.position for key, _ in entries]
        rows, pieces, size, first = [], [], 0, min(positions)
        stored: dict[int, tuple[int, int]] = {}
        for (position, name), (about, parts) in entries:
            spans = []
            for part in parts:
                if (span := stored.get(id(part))) is None:
                    pieces.append(part if type(part) is bytes else bytes_of(part))
                    span = stored[id(part)] = size, size + len(pieces[-1])
                    size = span[1]
                spans.append(span)
            rows.append((position - first, name, about, spans))  # relative positions repeat, so they compress well
        return cls(number, tick, first, max(positions), _to_json(rows).encode(), b"".join(pieces))

    def entries(self) -> Iterator[tuple[Key, Entry]]:
        for position, name, about, spans in _from_json(self.text.decode())[0]:
            yield Key(self.first + position, name), Entry(about, [self.data[start:end] for start, end in spans])

    def encode(self) -> bytes:
        return _HEADER.pack(*self[:4], len(self.text), len(self.data)) + self.text + self.data


def decode(encoded: bytes) -> Iterator[Frame]:
    """Yield the frames in a concatenation of `Frame.encode` results."""
    start = 0
    while start < len(encoded):
        number, tick, first, last, text_bytes, data_bytes = _HEADER.unpack_from(encoded, start)
        text = start + _HEADER.size
        data, start = text + text_bytes, text + text_bytes + data_bytes
        yield Frame(number, tick, first, last, encoded[text:data], encoded[data:start])


def to_block(encoded: bytes) -> bytes:
    """Compress encoded frames into a block with a length prefix and a checksum."""
    compressed = zlib.compress(encoded, 1 if len(encoded) <= _MAX_COMPRESSED_BYTES else 0)
    return _LENGTH.pack(len(compressed)) + compressed


def from_blocks(blocks: bytes) -> Iterator[Frame]:
    """Yield the frames in a concatenation of `to_block` results."""
    end = 0
    while end < len(blocks):
        start = end + _LENGTH.size
        end = start + _LENGTH.unpack_from(blocks, end)[0]
        yield from decode(zlib.decompress(blocks[start:end]))


# ---- tensors


def describe(tensor: Tensor) -> list[Any]:
    return [_name_of(tensor.dtype), list(tensor.shape)]


@functools.cache
def _name_of(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


@functools.cache
def dtype_of(name: str) -> torch.dtype:
    """Return the dtype for a name that `describe` has written."""
    dtype = vars(torch)[name]
    assert isinstance(dtype, torch.dtype)
    return dtype


def bytes_of(tensor: Tensor) -> bytes:
    """Return the bytes of a contiguous CPU tensor. Going through NumPy would be five times slower."""
    return ctypes.string_at(tensor.data_ptr(), tensor.nbytes)


def tensor_of(description: Sequence[Any], data: bytes) -> Tensor:
    """Build a CPU tensor from the results of `describe` and `bytes_of`."""
    dtype, shape = dtype_of(description[0]), description[1]
    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    assert tensor.nbytes == len(data)
    ctypes.memmove(tensor.data_ptr(), data, len(data))
    return tensor
