"""Formats of token files, and one array over many of them that keeps the ids on the disk."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from gosgd.trainers.data.files.formats import NPY, describe_format
from gosgd.trainers.data.files.read_errors import damaged
from gosgd.trainers.data.text.token_sequences import map_file
from gosgd.utils.errors import UserError

# The header of llm.c has 256 numbers of type int32. The first one names the format, the third one counts the ids.
_LLMC_HEADER_BYTES = 1024
_LLMC_TYPES = {20240520: "uint16", 20240801: "uint32"}
_LLMC_MULTIPLE_CHOICE = 20240522
# Each mapped file holds a file descriptor, of which a process often has only 1,024.
_MOST_MAPPED = 128
_BYTES_INSPECTED = 2**16


@dataclass(frozen=True)
class TokenFile:
    """Consecutive token ids in a file.

    Attributes:
        offset: bytes before the first id.
        count: number of ids.
    """

    path: Path
    format: str
    dtype: np.dtype[Any]
    offset: int
    count: int

    def part(self, start: int, stop: int) -> TokenFile:
        """Return the ids from `start` up to `stop`."""
        return replace(self, offset=self.offset + start * self.dtype.itemsize, count=stop - start)


def inspect_file(path: Path, dtype: str | None) -> TokenFile:
    """Find the ids in a file. The content decides on the format, because some tools call headerless files .npy.

    Args:
        dtype: type of the ids if the file has no header; None: determine it from the first ids.

    Raises:
        UserError: the file has another format, or is incomplete.
    """
    with path.open("rb") as opened:
        found = describe_format(path, opened.read(32))
    if found == NPY:
        return _inspect_npy(path)
    if found is not None:
        raise UserError(
            f"{path}: got {found}, expected token ids as .bin or .npy: unpack it, or save its ids with np.save; for a"
            " text use data.name=text"
        )
    header = np.fromfile(path, "<i4", 3).tolist()
    if len(header) == 3 and header[0] in _LLMC_TYPES:
        file = TokenFile(path, "llm.c", np.dtype(_LLMC_TYPES[header[0]]), _LLMC_HEADER_BYTES, header[2])
        return _with_checked_size(file)
    if header[:1] == [_LLMC_MULTIPLE_CHOICE]:
        raise UserError(f"{path}: got multiple-choice questions in llm.c format, expected a file of token ids")
    return _inspect_headerless(path, dtype)


def _inspect_npy(path: Path) -> TokenFile:
    try:
        ids = np.load(path, mmap_mode="r")
    except Exception as error:  # a damaged file may raise anything
        raise damaged(path, f"cannot be read as an array of numbers ({error})") from error
    if ids.dtype.kind not in "iu":
        raise UserError(f"{path}: got an array of {ids.dtype}, expected integers: save it with .astype(np.uint32)")
    if not ids.flags.c_contiguous:
        raise UserError(f"{path}: got an array in Fortran order, expected C order: save it with .ravel()")
    name = ".npy" if ids.ndim == 1 else ".npy with its rows joined"
    return _with_checked_size(TokenFile(path, name, ids.dtype, ids.offset, math.prod(ids.shape)))


def _with_checked_size(file: TokenFile) -> TokenFile:
    size = file.path.stat().st_size
    expected = file.offset + file.count * file.dtype.itemsize
    if size != expected:
        announced = f"its header announces {file.count:,} ids of type {file.dtype}"
        raise damaged(file.path, f"got {size:,} bytes, expected {expected:,}, as {announced}")
    return file


def _inspect_headerless(path: Path, dtype: str | None) -> TokenFile:
    size = path.stat().st_size
    wanted = np.dtype(dtype or _detect_type(path))
    if not size:
        raise damaged(path, "is empty, expected token ids")
    if size % wanted.itemsize:
        raise UserError(
            f"{path}: got {size:,} bytes, expected a multiple of {wanted.itemsize}: token ids of type {wanted}; for a"
            " text use data.name=text"
        )
    if dtype is None and _is_text(path):
        raise UserError(
            f"{path}: got text, expected binary token ids: use data.name=text, or set data.dtype if these are ids"
        )
    return TokenFile(path, "no header", wanted, 0, size // wanted.itemsize)


def _detect_type(path: Path) -> str:
    """Return the type of the token ids: the upper half of 32-bit ids is zero or small.

    Raises:
        UserError: the ids have 64 bits, as NumPy's integers by default.
    """
    halves = np.fromfile(path, "<u2", _BYTES_INSPECTED // 2)
    lower, upper = (int(halves[start::2].max(initial=0)) for start in (0, 1))
    size = path.stat().st_size
    if lower and size % 8 == 0 and not halves.reshape(-1, 4)[:, 2:].any():
        raise UserError(f"{path}: got token ids of 64 bits, expected 16 or 32: write them with .astype(np.uint32)")
    return "uint32" if size % 4 == 0 and 1000 * upper < lower else "uint16"


def _is_text(path: Path) -> bool:
    """Return whether a file has no control characters. Every id below 2,304 has a byte that is one."""
    start = np.fromfile(path, np.uint8, _BYTES_INSPECTED)
    with_mark_of_utf_16 = start[:2].tobytes() == b"\xff\xfe"
    return with_mark_of_utf_16 or bool((start >= ord("\t")).all())


class JoinedTokens:
    """The ids of several files as one array [N], which is a `TokenArray`."""

    dtype = np.dtype(np.int64)

    def __init__(self, files: Sequence[TokenFile]) -> None:
        self.files = [file for file in files if file.count]
        self.nbytes = sum(file.count * file.dtype.itemsize for file in self.files)
        self._starts = np.cumsum([0, *(file.count for file in self.files)])
        self._folder = Path.cwd()
        self._mapped = lru_cache(_MOST_MAPPED)(self._map)

    def __len__(self) -> int:
        return int(self._starts[-1])

    def __getitem__(self, positions: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return the ids at the given positions, in the shape of `positions`."""
        found = np.empty(positions.shape, self.dtype)
        numbers = np.searchsorted(self._starts, positions, side="right") - 1
        for number in np.flatnonzero(np.bincount(numbers.ravel())).tolist():
            inside = numbers == number
            ids = self._mapped(number)[positions[inside] - self._starts[number]]
            found[inside] = self._without_negative(ids, number)
        return found

    def max(self) -> int:
        """Return the largest id, which reads all files."""
        return max((int(ids.max()) for ids in self._all_ids()), default=0)

    def split(self, cut: int) -> tuple[JoinedTokens, JoinedTokens]:
        """Return the ids before position `cut`, and the others."""
        before, after = [], []
        for file, start in zip(self.files, self._starts.tolist(), strict=False):
            inside = min(max(cut - start, 0), file.count)
            before.append(file.part(0, inside))
            after.append(file.part(inside, file.count))
        return JoinedTokens(before), JoinedTokens(after)

    def _all_ids(self) -> Iterator[npt.NDArray[Any]]:
        for number in range(len(self.files)):
            yield self._without_negative(self._mapped(number), number)

    def _map(self, number: int) -> npt.NDArray[Any]:
        file = self.files[number]
        return np.frombuffer(map_file(self._folder / file.path, np.uint8), file.dtype, file.count, file.offset)

    def _without_negative(self, ids: npt.NDArray[Any], number: int) -> npt.NDArray[Any]:
        if ids.dtype.kind == "i" and (smallest := ids.min()) < 0:
            raise UserError(
                f"{self.files[number].path}: got token id {smallest}, expected 0 or more: save the ids without negative"
                " padding values, and in a dtype that does not overflow, such as np.uint32"
            )
        return ids
