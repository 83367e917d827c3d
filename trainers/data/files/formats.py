"""Detects file formats and compression from magic bytes and file names."""

import re
from pathlib import Path
from typing import Literal

Format = Literal["text", "json", "csv", "parquet", "arrow"]

PARQUET_DESCRIPTION = "a Parquet file"
ARROW_DESCRIPTION = "an Arrow file"
NPY_DESCRIPTION = "a .npy file"
LFS_POINTER = "a pointer of Git LFS (run git lfs pull)"
PROSE_SUFFIXES = {".txt", ".text", ".md"}

# Match at least four magic bytes, because a binary file of token ids could match a shorter signature by chance.
_COMPRESSION_SIGNATURES = {
    "gzip": (rb"\x1f\x8b\x08[\x00-\x1f]", "a gzip archive"),
    "bz2": (rb"BZh[1-9]1AY&SY", "a bzip2 archive"),
    "xz": (rb"\xfd7zXZ\x00", "an xz archive"),
    "zstd": (rb"\x28\xb5\x2f\xfd|P\*M\x18", "a Zstandard archive"),  # the parallel zstd tool writes `P*M`
    "lz4": (rb"\x04\x22\x4d\x18", "an LZ4 archive"),
    "zip": (rb"PK\x03\x04", "a ZIP archive"),
}
_FORMAT_BY_MAGIC_BYTES = {
    b"PAR1": PARQUET_DESCRIPTION,
    b"ARROW1": ARROW_DESCRIPTION,
    b"\xff\xff\xff\xff": ARROW_DESCRIPTION,
    b"\x93NUMPY": NPY_DESCRIPTION,
    b"\x80\x02\x8a\x0a": "a file of torch.save",
    b"\x89HDF": "an HDF5 file",
    b"\xd0\xcf\x11\xe0": "an Excel workbook",
    b"MMIDIDX": "an index of Megatron",
    b"version https://git-lfs": LFS_POINTER,
}
_ZIP_BASED_FORMATS = {
    ".pt": "a file of torch.save",
    ".pth": "a file of torch.save",
    ".bin": "a file of torch.save",
    ".npz": "an .npz file",
    ".xlsx": "an Excel workbook",
    ".ods": "an OpenDocument spreadsheet",
}
_FORMATS_WITHOUT_SIGNATURE = {".safetensors": "a safetensors file", ".pkl": "a pickle", ".pickle": "a pickle"}
_COMPRESSED_SUFFIXES = {".gz", ".gzip", ".bz2", ".xz", ".zst", ".zstd", ".lz4", ".zip"}
_FORMAT_BY_SUFFIX: dict[str, Format] = {
    ".jsonl": "json",
    ".ndjson": "json",
    ".json": "json",
    ".csv": "csv",
    ".tsv": "csv",
    ".parquet": "parquet",
    ".arrow": "arrow",
    ".feather": "arrow",
}


def data_suffix(path: Path) -> str:
    """Return the lowercase file extension, ignoring a compression suffix such as `.gz`."""
    if path.suffix.lower() in _COMPRESSED_SUFFIXES:
        path = path.with_suffix("")
    return path.suffix.lower()


def format_by_name(path: Path) -> Format:
    return _FORMAT_BY_SUFFIX.get(data_suffix(path), "text")


def detect_format(path: Path, head: bytes) -> Format:
    """Detect the format from the magic bytes, falling back to the file extension."""
    if head.startswith(b"PAR1") and b"\0" in head:
        return "parquet"
    if head.startswith(b"ARROW1\0\0"):
        return "arrow"
    return format_by_name(path)


def detect_compression(head: bytes) -> str | None:
    """Detect the compression from a file's first bytes; None if the file is uncompressed."""
    return next((name for name, (signature, _) in _COMPRESSION_SIGNATURES.items() if re.match(signature, head)), None)


def describe_format(path: Path, head: bytes) -> str | None:
    """Describe the format for messages, such as `a Parquet file`. Return None for text and headerless binary data."""
    compression = detect_compression(head)
    if compression == "zip" and data_suffix(path) in _ZIP_BASED_FORMATS:
        return _ZIP_BASED_FORMATS[data_suffix(path)]
    if compression is not None:
        return _COMPRESSION_SIGNATURES[compression][1]
    for signature, name in _FORMAT_BY_MAGIC_BYTES.items():
        if head.startswith(signature):
            return name
    return _FORMATS_WITHOUT_SIGNATURE.get(data_suffix(path))
