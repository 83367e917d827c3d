"""Reads files with transparent decompression."""

import bz2
import gzip
import io
import lzma
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from gosgd.trainers.data.files.formats import describe_format, detect_compression, format_by_name
from gosgd.trainers.data.files.read_errors import require_pyarrow, unreadable_file_error
from gosgd.utils.errors import UserError

READ_BLOCK_SIZE = 1 << 16


class ArchiveError(UserError):
    """Raised when a data file turns out to be a multi-file archive or an office document."""

    def __init__(self, path: Path, kind: str | None) -> None:
        super().__init__(f"{path}: got {kind}, expected a single file of data; unpack or export it")


class DataFile:
    """A file that is decompressed while it is read. The compression is detected from magic bytes, not the name."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.compression: str | None = None
        self.head = self._read_head()  # the first bytes, re-read below if they need decompression
        self.compression = detect_compression(self.head)
        if self.compression is not None:
            self.head = self._read_head()
        if self.head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in self.head[:257]:
            raise ArchiveError(path, "a tar archive")

    @property
    def position(self) -> int:
        """Current read offset in the file on disk, in compressed bytes."""
        return 0 if self._raw_file.closed else self._raw_file.tell()

    @contextmanager
    def open(self) -> Iterator[IO[bytes]]:
        """Open a decompressed binary stream. I/O and decompression errors are raised as `UserError`."""
        try:
            with self.path.open("rb") as self._raw_file, self._open_decompressor(self._raw_file) as file:
                yield file
        except PermissionError as error:
            raise UserError(f"{self.path}: cannot be read ({error.strerror}); change its permissions") from error
        except (OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile) as error:
            raise unreadable_file_error(self.path, error) from error

    def _read_head(self) -> bytes:
        with self.open() as file:
            return file.read(READ_BLOCK_SIZE)

    def _open_decompressor(self, raw_file: IO[bytes]) -> Any:
        match self.compression:
            case None:
                return raw_file
            case "gzip":
                return gzip.open(raw_file)
            case "bz2":
                return bz2.open(raw_file)
            case "xz":
                return lzma.open(raw_file)
            case "zip":
                return self._open_single_zip_entry(raw_file)
        require_pyarrow(self.path)
        import pyarrow  # lazy, so that other datasets need no pyarrow

        return io.BufferedReader(pyarrow.CompressedInputStream(raw_file, self.compression))

    def _open_single_zip_entry(self, raw_file: IO[bytes]) -> IO[bytes]:
        format_name = describe_format(self.path, raw_file.read(READ_BLOCK_SIZE))
        archive = zipfile.ZipFile(raw_file)
        names = [name for name in archive.namelist() if not name.endswith("/") and not name.startswith("__MACOSX/")]
        if len(names) != 1 or format_by_name(Path(names[0])) != format_by_name(self.path):
            raise ArchiveError(self.path, format_name)
        try:
            return archive.open(names[0])
        except RuntimeError as error:  # the archive is encrypted or uses an unsupported compression method
            raise ArchiveError(self.path, f"{format_name} that Python cannot open") from error
