"""Recognition of file formats by their first bytes, so that a reader can name a format that it does not read."""

from __future__ import annotations

from pathlib import Path

PARQUET = "a Parquet file"
NPY = "a .npy file"

# Each signature has at least four bytes, because a file of token ids may begin with any two.
_SIGNATURES = {
    b"PAR1": PARQUET,
    b"\x93NUMPY": NPY,
    b"PK\x03\x04": "a ZIP archive",
    b"\x80\x02\x8a\x0a": "a file of torch.save",
    b"\x1f\x8b\x08\x00": "a gzip archive",
    b"\x1f\x8b\x08\x08": "a gzip archive",
    b"\x28\xb5\x2f\xfd": "a Zstandard archive",
    b"\xfd7zXZ": "an xz archive",
    b"BZh91AY": "a bzip2 archive",
    b"ARROW1": "an Arrow file",
    b"\xff\xff\xff\xff": "an Arrow file",
    b"\x89HDF": "an HDF5 file",
    b"\xd0\xcf\x11\xe0": "an Excel workbook",
    b"MMIDIDX": "an index of Megatron",
    b"version https://git-lfs": "a pointer of Git LFS (run git lfs pull)",
}
_ZIP_ARCHIVES = {
    ".pt": "a file of torch.save",
    ".pth": "a file of torch.save",
    ".bin": "a file of torch.save",
    ".npz": "an .npz file",
    ".xlsx": "an Excel workbook",
    ".ods": "an OpenDocument spreadsheet",
}
_WITHOUT_SIGNATURE = {".safetensors": "a safetensors file", ".pkl": "a pickle", ".pickle": "a pickle"}


def file_format(path: Path) -> str | None:
    """Return the name of a file's format with its article; None for text, and for binary data without a header."""
    with path.open("rb") as file:
        start = file.read(32)
    suffix = path.suffix.lower()
    if start.startswith(b"PK\x03\x04") and suffix in _ZIP_ARCHIVES:
        return _ZIP_ARCHIVES[suffix]
    for signature, name in _SIGNATURES.items():
        if start.startswith(signature):
            return name
    return _WITHOUT_SIGNATURE.get(suffix)
