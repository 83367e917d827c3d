"""The rows of Parquet and Arrow files, in batches."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import IO, Any

import pyarrow as pa
import pyarrow.parquet as pq

from gosgd.trainers.data.files.data_file import BLOCK, DataFile
from gosgd.trainers.data.files.read_errors import unreadable


class ColumnarFile:
    """A Parquet file, or a file or stream of Arrow. If it is compressed as a whole, it has to fit into memory.

    All methods raise a `UserError` if the file is damaged.
    """

    def __init__(self, file: DataFile, *, is_parquet: bool) -> None:
        self._file = file
        self._is_parquet = is_parquet
        with self._reader() as reader:
            self.schema: pa.Schema = reader.schema_arrow if is_parquet else reader.schema

    def count_rows(self) -> int:
        """Return the number of rows."""
        with self._reader() as reader:
            if self._is_parquet:
                return int(reader.metadata.num_rows)
            return sum(batch.num_rows for batch in _arrow_batches(reader))

    def batches(self, rows: int, columns: Sequence[str] | None = None) -> Iterator[pa.RecordBatch]:
        """Read the given columns, or all, in batches of at most so many rows."""
        with self._reader() as reader:
            if self._is_parquet:
                yield from reader.iter_batches(rows, columns=columns, use_threads=False)
                return
            for batch in _arrow_batches(reader):
                selected = batch if columns is None else batch.select(columns)
                for start in range(0, batch.num_rows, rows):
                    yield selected.slice(start, rows)

    @contextmanager
    def _reader(self) -> Iterator[Any]:
        with self._file.open() as stream:
            # Both formats have their index at the end, which a decompressor cannot seek.
            source = stream if self._file.compression is None else io.BytesIO(stream.read())
            try:
                yield self._reader_of(source)
            except MemoryError:
                raise
            except pa.ArrowException as error:
                raise unreadable(self._file.path, error) from error

    def _reader_of(self, source: IO[bytes]) -> Any:
        if self._is_parquet:
            # With a buffer, pyarrow reads pages instead of whole row groups, which may have gigabytes.
            return pq.ParquetFile(source, buffer_size=BLOCK, pre_buffer=False)
        if self._file.head.startswith(b"ARROW1"):
            return pa.ipc.open_file(source)
        return pa.ipc.open_stream(source)


def _arrow_batches(reader: Any) -> Iterator[pa.RecordBatch]:
    if isinstance(reader, pa.ipc.RecordBatchFileReader):
        return map(reader.get_batch, range(reader.num_record_batches))
    return iter(reader)
