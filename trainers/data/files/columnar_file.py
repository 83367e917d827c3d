"""Reads Parquet and Arrow files in record batches."""

import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import IO, Any

import pyarrow as pa
import pyarrow.parquet as pq

from gosgd.trainers.data.files.data_file import READ_BLOCK_SIZE, DataFile
from gosgd.trainers.data.files.read_errors import unreadable_file_error
from gosgd.trainers.data.files.record_limits import MAX_RECORD_SIZE, record_too_large_error


class ColumnarFile:
    """A Parquet or Arrow IPC file. A compressed copy such as `.parquet.gz` is decompressed entirely into memory.

    All methods raise a `UserError` if the file is damaged.
    """

    def __init__(self, file: DataFile, *, is_parquet: bool) -> None:
        self._file = file
        self._is_parquet = is_parquet
        with self._open_reader() as reader:
            self.schema: pa.Schema = reader.schema_arrow if is_parquet else reader.schema

    def count_rows(self) -> int:
        with self._open_reader() as reader:
            if self._is_parquet:
                return int(reader.metadata.num_rows)
            return sum(batch.num_rows for batch in _arrow_batches(reader))

    def batches(self, rows: int, columns: Sequence[str] | None = None) -> Iterator[pa.RecordBatch]:
        """Yield the given columns (all by default) in batches of at most `rows` rows. Oversized rows are rejected."""
        row_offset = 0
        for batch in self._batches(rows, columns):
            if (oversized_row := _first_oversized_row(batch)) is not None:
                raise record_too_large_error(f"{self._file.path}, row {row_offset + oversized_row + 1}", "bytes")
            yield batch
            row_offset += batch.num_rows

    def _batches(self, batch_rows: int, columns: Sequence[str] | None) -> Iterator[pa.RecordBatch]:
        with self._open_reader() as reader:
            if self._is_parquet:
                self._check_row_groups(reader.metadata, columns)
                yield from reader.iter_batches(batch_rows, columns=columns, use_threads=False)
                return
            for batch in _arrow_batches(reader):
                selected_columns = batch if columns is None else batch.select(columns)
                for start in range(0, batch.num_rows, batch_rows):
                    yield selected_columns.slice(start, batch_rows)

    def _check_row_groups(self, metadata: Any, columns: Sequence[str] | None) -> None:
        """Reject a Parquet file before decompressing it if a row group's mean row size exceeds `MAX_RECORD_SIZE`."""
        row_offset = 0
        for row_group in map(metadata.row_group, range(metadata.num_row_groups)):
            chunks = map(row_group.column, range(row_group.num_columns))
            selected_columns = [
                column_chunk
                for column_chunk in chunks
                if columns is None or column_chunk.path_in_schema.partition(".")[0] in columns
            ]
            if sum(chunk.total_uncompressed_size for chunk in selected_columns) > MAX_RECORD_SIZE * max(
                1, row_group.num_rows
            ):
                raise record_too_large_error(
                    f"{self._file.path}, rows {row_offset + 1} to {row_offset + row_group.num_rows}", "bytes"
                )
            row_offset += row_group.num_rows

    @contextmanager
    def _open_reader(self) -> Iterator[Any]:
        with self._file.open() as stream:
            # Parquet and Arrow readers must seek to the file's footer, so decompress a compressed file into memory.
            source = stream if self._file.compression is None else io.BytesIO(stream.read())
            try:
                yield self._make_reader(source)
            except MemoryError:
                raise
            except pa.ArrowException as error:
                raise unreadable_file_error(self._file.path, error) from error

    def _make_reader(self, source: IO[bytes]) -> Any:
        if self._is_parquet:
            # With a buffer, pyarrow reads pages instead of whole row groups, which may have gigabytes.
            return pq.ParquetFile(source, buffer_size=READ_BLOCK_SIZE, pre_buffer=False)
        if self._file.head.startswith(b"ARROW1"):
            return pa.ipc.open_file(source)
        return pa.ipc.open_stream(source)


def _first_oversized_row(batch: pa.RecordBatch) -> int | None:
    if batch.nbytes <= MAX_RECORD_SIZE:
        return None
    # Exclude dictionary-encoded columns, because the size of every slice would include the whole shared dictionary.
    batch = batch.select([index for index, field in enumerate(batch.schema) if not pa.types.is_dictionary(field.type)])
    # Find the oversized row by bisection, which is much faster than measuring every row.
    pending_ranges = [(0, batch.num_rows)]
    while pending_ranges:
        start, num_rows = pending_ranges.pop()
        if batch.slice(start, num_rows).nbytes > MAX_RECORD_SIZE:
            if num_rows == 1:
                return start
            half = num_rows // 2
            pending_ranges += [(start + half, num_rows - half), (start, half)]
    return None


def _arrow_batches(reader: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    if isinstance(reader, pa.ipc.RecordBatchFileReader):
        return map(reader.get_batch, range(reader.num_record_batches))
    return iter(reader)
