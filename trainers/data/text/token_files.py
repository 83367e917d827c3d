"""Detects token file formats, and presents many memory-mapped files as one array."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from gosgd.trainers.data.files.formats import NPY_DESCRIPTION, describe_format
from gosgd.trainers.data.files.read_errors import damaged_file_error
from gosgd.trainers.data.text.token_sequences import map_file
from gosgd.utils.errors import UserError

# An llm.c header has 256 int32 values. The first is the magic number, and the third is the token count.
_LLMC_HEADER_BYTES = 1024
_LLMC_DTYPE_BY_MAGIC = {20240520: "uint16", 20240801: "uint32"}
_LLMC_MULTIPLE_CHOICE_MAGIC = 20240522
# Each mapped file holds a file descriptor, and the per-process limit is often only 1,024.
_MAX_MAPPED_FILES = 128
_NUM_BYTES_TO_SNIFF = 2**16


@dataclass(frozen=True)
class TokenFile:
    """A range of `count` consecutive token ids that starts `offset` bytes into a file."""

    path: Path
    format: str
    dtype: np.dtype[Any]
    offset: int
    count: int

    def part(self, start: int, stop: int) -> TokenFile:
        return replace(self, offset=self.offset + start * self.dtype.itemsize, count=stop - start)


def inspect_file(path: Path, dtype: str | None) -> TokenFile:
    """Detect a token file's layout from its content, because some tools give headerless files an .npy extension.

    `dtype` applies only to headerless files, and is inferred from the first ids if it is None.
    """
    with path.open("rb") as stream:
        file_format = describe_format(path, stream.read(32))
    if file_format == NPY_DESCRIPTION:
        return _inspect_npy(path)
    if file_format is not None:
        raise UserError(
            f"{path}: got {file_format}, expected token ids as .bin or .npy: unpack it, or save its ids with"
            " np.save; for a text use data.name=text"
        )
    header = np.fromfile(path, "<i4", 3).tolist()
    if len(header) == 3 and header[0] in _LLMC_DTYPE_BY_MAGIC:
        file = TokenFile(path, "llm.c", np.dtype(_LLMC_DTYPE_BY_MAGIC[header[0]]), _LLMC_HEADER_BYTES, header[2])
        return _with_checked_size(file)
    if header[:1] == [_LLMC_MULTIPLE_CHOICE_MAGIC]:
        raise UserError(f"{path}: got multiple-choice questions in llm.c format, expected a file of token ids")
    return _inspect_headerless(path, dtype)


def _inspect_npy(path: Path) -> TokenFile:
    try:
        ids = np.load(path, mmap_mode="r")
    except Exception as error:  # a damaged file may raise anything
        raise damaged_file_error(path, f"cannot be read as an array of numbers ({error})") from error
    if ids.dtype.kind not in "iu":
        raise UserError(f"{path}: got an array of {ids.dtype}, expected integers: save it with .astype(np.uint32)")
    if not ids.flags.c_contiguous:
        raise UserError(f"{path}: got an array in Fortran order, expected C order: save it with .ravel()")
    format_name = ".npy" if ids.ndim == 1 else ".npy with its rows joined"
    return _with_checked_size(TokenFile(path, format_name, ids.dtype, ids.offset, math.prod(ids.shape)))


def _with_checked_size(file: TokenFile) -> TokenFile:
    size = file.path.stat().st_size
    expected_size = file.offset + file.count * file.dtype.itemsize
    if size != expected_size:
        header_note = f"its header announces {file.count:,} ids of type {file.dtype}"
        raise damaged_file_error(file.path, f"got {size:,} bytes, expected {expected_size:,}, as {header_note}")
    return file


def _inspect_headerless(path: Path, dtype: str | None) -> TokenFile:
    size = path.stat().st_size
    token_dtype = np.dtype(dtype or _detect_dtype(path))
    if not size:
        raise damaged_file_error(path, "is empty, expected token ids")
    if size % token_dtype.itemsize:
        raise UserError(
            f"{path}: got {size:,} bytes, expected a multiple of {token_dtype.itemsize}: token ids of type"
            f" {token_dtype}; for a text use data.name=text"
        )
    if dtype is None and _is_text(path):
        raise UserError(
            f"{path}: got text, expected binary token ids: use data.name=text, or set data.dtype if these are ids"
        )
    return TokenFile(path, "no header", token_dtype, 0, size // token_dtype.itemsize)


def _detect_dtype(path: Path) -> str:
    """Guess whether the ids are uint16 or uint32. The upper 16 bits of uint32 ids are zero or small."""
    uint16_values = np.fromfile(path, "<u2", _NUM_BYTES_TO_SNIFF // 2)
    max_low_half, max_high_half = (int(uint16_values[start::2].max(initial=0)) for start in (0, 1))
    size = path.stat().st_size
    if max_low_half and size % 8 == 0 and not uint16_values.reshape(-1, 4)[:, 2:].any():
        raise UserError(f"{path}: got token ids of 64 bits, expected 16 or 32: write them with .astype(np.uint32)")
    return "uint32" if size % 4 == 0 and 1000 * max_high_half < max_low_half else "uint16"


def _is_text(path: Path) -> bool:
    """Guess whether a file is text. Bytes 0 to 8 are common in binary token ids, but do not occur in UTF-8 text."""
    first_bytes = np.fromfile(path, np.uint8, _NUM_BYTES_TO_SNIFF)
    has_utf16_bom = first_bytes[:2].tobytes() == b"\xff\xfe"
    return has_utf16_bom or bool((first_bytes >= ord("\t")).all())


class ConcatenatedTokens:
    """Presents several memory-mapped token files as one flat array, without loading them into memory."""

    dtype = np.dtype(np.int64)

    def __init__(self, files: Sequence[TokenFile]) -> None:
        self.files = [file for file in files if file.count]
        self.nbytes = sum(file.count * file.dtype.itemsize for file in self.files)
        self._file_starts = np.cumsum([0, *(file.count for file in self.files)])
        self._base_dir = Path.cwd()
        self._cached_mmap = lru_cache(_MAX_MAPPED_FILES)(self._mmap_file)

    def __len__(self) -> int:
        return int(self._file_starts[-1])

    def __getitem__(self, positions: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        result = np.empty(positions.shape, self.dtype)
        file_indices = np.searchsorted(self._file_starts, positions, side="right") - 1
        for file_index in np.flatnonzero(np.bincount(file_indices.ravel())).tolist():
            in_file = file_indices == file_index
            ids = self._cached_mmap(file_index)[positions[in_file] - self._file_starts[file_index]]
            result[in_file] = self._check_non_negative(ids, file_index)
        return result

    def max(self) -> int:
        """Return the largest token id. This scans all files."""
        return max((int(ids.max()) for ids in self._all_ids()), default=0)

    def split(self, cut: int) -> tuple[ConcatenatedTokens, ConcatenatedTokens]:
        """Split the tokens into `[:cut]` and `[cut:]` without copying."""
        files_before, files_after = [], []
        for file, start in zip(self.files, self._file_starts.tolist(), strict=False):
            local_cut = min(max(cut - start, 0), file.count)
            files_before.append(file.part(0, local_cut))
            files_after.append(file.part(local_cut, file.count))
        return ConcatenatedTokens(files_before), ConcatenatedTokens(files_after)

    def _all_ids(self) -> Iterator[npt.NDArray[Any]]:
        for file_index in range(len(self.files)):
            yield self._check_non_negative(self._cached_mmap(file_index), file_index)

    def _mmap_file(self, file_index: int) -> npt.NDArray[Any]:
        file = self.files[file_index]
        return np.frombuffer(map_file(self._base_dir / file.path, np.uint8), file.dtype, file.count, file.offset)

    def _check_non_negative(self, ids: npt.NDArray[Any], file_index: int) -> npt.NDArray[Any]:
        if ids.dtype.kind == "i" and (min_id := ids.min()) < 0:
            raise UserError(
                f"{self.files[file_index].path}: got token id {min_id}, expected 0 or more: save the ids without"
                " negative padding values, and in a dtype that does not overflow, such as np.uint32"
            )
        return ids
