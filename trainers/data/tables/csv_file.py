"""Reads CSV tables with pyarrow. Python's `csv` detects the layout, locates malformed rows and reads wide tables."""

import csv
import io
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice

import numpy as np
import pyarrow as pa
import pyarrow.csv as arrow_csv

from gosgd.trainers.data.files.csv_layout import CsvLayout, layout_by_cells
from gosgd.trainers.data.files.csv_rows import CsvRow, StrayQuoteDetector, csv_rows, row_width_error
from gosgd.trainers.data.files.data_file import DataFile
from gosgd.trainers.data.files.numbers import is_number, is_row_counter
from gosgd.trainers.data.files.read_errors import unreadable_file_error
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.trainers.data.summary_line import name_list, pluralize
from gosgd.trainers.data.tables.base import TableFile, check_num_columns, preview_rows
from gosgd.trainers.data.tables.options import TableConfig
from gosgd.utils.delimiters import ROWS_FOR_DELIMITER, find_delimiter
from gosgd.utils.errors import UserError

# Disable pyarrow's Ctrl-C handler: after a fork, it closes a pipe descriptor that may now belong to another file.
pa.enable_signal_handlers(False)

_CHARACTERS_IN_BLOCK = 2**17
_CHARACTERS_PER_COLUMN = 2**10
_MAX_PYARROW_COLUMNS = 1000
"""pyarrow reserves a whole block's size for each column of strings, so its memory grows with the width squared."""
# Lines with only these characters and delimiters are skipped, such as a pasted ``` or the DOS end-of-file byte.
_BLANK_CHARACTERS = ' \t\n\xa0"`\x1a\0'


class CsvTable(TableFile):
    """A CSV table with auto-detected delimiter and header. `expected` holds the likely header names."""

    format = "csv"

    def __init__(self, file: DataFile, config: TableConfig, expected: Sequence[str]) -> None:
        super().__init__(file.path)
        self._text_file = TextFile(file, config.encoding)
        self.delimiter = config.delimiter
        if self.delimiter in '"\r\n':
            raise UserError(f"got data.delimiter {self.delimiter!r}, expected a character such as ';'")
        skip = config.skip_rows or 0
        if self.delimiter == ",":
            self.delimiter = find_delimiter(
                lambda candidate: (row.cells for row in self._first_records(candidate, skip, ROWS_FOR_DELIMITER)),
                lambda cells: sum(map(is_number, cells)),
            )
        records = self._first_records(self.delimiter, skip, ROWS_FOR_DELIMITER)
        if not records:
            raise UserError(f"{self.path}: has no rows of data")
        num_preview_rows = max(preview_rows(len(records[-1].cells)), ROWS_FOR_DELIMITER)
        records = self._first_records(self.delimiter, skip, num_preview_rows)
        target = -1 if config.target is None else config.target
        layout = layout_by_cells(records, self.delimiter, config.header, config.skip_rows is None, target, expected)
        if not layout.body:
            raise UserError(f"{self.path}: has no rows of data")
        self._lines_before_data = layout.body[0].line - 1
        self.preview = [record.cells for record in layout.body]
        self.names = self._column_names(layout)
        width = len(self.names) if self.names else Counter(map(len, self.preview)).most_common(1)[0][0]
        for record in layout.body:
            self._check_width(record, width)
        self._report_layout(config, records, layout)
        self.max_rows = 1 + sum(1 for _ in self._text_file.lines())

    def blocks(self, columns: Sequence[int]) -> Iterator[list[pa.Array]]:
        """Yield the requested columns as string arrays, one block of rows at a time.

        This avoids pyarrow's streaming reader, which reads far ahead. Its background threads would also call into
        Python to decode the file, which can crash the interpreter during exit.
        """
        parse = self._parse_with_pyarrow if self.width <= _MAX_PYARROW_COLUMNS else self._parse_with_python
        has_line_breaks = False
        for text in self._text_blocks():
            try:
                arrays = parse(text, columns)
            except (ValueError, csv.Error) as error:
                for record in self._iter_records(self.delimiter, self._lines_before_data):
                    self._check_width(record, self.width)
                raise unreadable_file_error(self.path, error) from error
            has_line_breaks = has_line_breaks or len(arrays[0]) < text.count("\n")
            yield arrays
        if has_line_breaks:
            self._check_quotes()

    def _parse_with_pyarrow(self, text: str, columns: Sequence[int]) -> list[pa.Array]:
        names = [str(column) for column in range(self.width)]
        selected_names = [names[column] for column in columns]
        # pyarrow accepts only ASCII delimiters, so replace any other delimiter with the control character 0x1F.
        delimiter = self.delimiter if self.delimiter.isascii() else "\x1f"
        csv_bytes = text.replace(self.delimiter, delimiter).encode()
        block = arrow_csv.read_csv(
            pa.py_buffer(csv_bytes),
            arrow_csv.ReadOptions(use_threads=False, block_size=len(csv_bytes) + 1, column_names=names),
            arrow_csv.ParseOptions(delimiter=delimiter, newlines_in_values=True),
            arrow_csv.ConvertOptions(
                column_types=dict.fromkeys(selected_names, pa.string()), include_columns=selected_names
            ),
        )
        (batch,) = block.combine_chunks().to_batches()
        return list(batch.columns)

    def _parse_with_python(self, text: str, columns: Sequence[int]) -> list[pa.Array]:
        rows = [pa.array(cells, pa.string()) for cells in csv.reader(io.StringIO(text), delimiter=self.delimiter)]
        if any(len(row) != self.width for row in rows):
            raise ValueError("the rows differ in length")
        row_starts = self.width * np.arange(len(rows))
        by_column = pa.concat_arrays(rows).take(np.add.outer(columns, row_starts).ravel())
        return [by_column.slice(start, len(rows)) for start in range(0, len(by_column), len(rows))]

    def _check_quotes(self) -> None:
        quote_detector = StrayQuoteDetector(self.path, self.delimiter)
        for row in csv_rows(self._text_file, self.delimiter, self._lines_before_data, strict=False):
            quote_detector.check(row)
        warning = quote_detector.warning()
        if warning is not None and warning not in self.warnings:
            self.warnings.append(warning)

    def place(self, row: int) -> str:
        """Return `path:line` for a data row. This rescans the file, so that normal reading need not track lines."""
        record = next(islice(self._iter_records(self.delimiter, self._lines_before_data), row, None), None)
        return super().place(row) if record is None else f"{self.path}:{record.line}"

    def _text_blocks(self) -> Iterator[str]:
        """Yield the CSV text below the header in chunks of whole rows, leaving out empty rows."""
        block_chars = max(_CHARACTERS_IN_BLOCK, _CHARACTERS_PER_COLUMN * self.width)
        blank_chars = _BLANK_CHARACTERS + self.delimiter
        num_empty_rows = 0
        with self._text_file.open() as file:
            for _ in range(self._lines_before_data):
                file.readline()
            while lines := file.readlines(block_chars):
                in_quotes = "".join(lines).count('"') % 2
                # If the block ends inside a quoted cell, read on to the closing quote. Give up eventually, because a
                # literal quote, as in 5" for inches, is never closed.
                for line in islice(file, block_chars // 64 if in_quotes else 0):
                    lines.append(line)
                    if line.count('"') % 2:
                        break
                nonempty_lines = [line for line in lines if line.strip(blank_chars) or line.count('"') % 2]
                num_empty_rows += len(lines) - len(nonempty_lines)
                if nonempty_lines:
                    yield "".join(nonempty_lines)
        note = pluralize(num_empty_rows, "empty row")
        if num_empty_rows and note not in self.skipped:  # report once, even if the file is read twice
            self.skipped.append(note)

    def _iter_records(self, delimiter: str, skip_lines: int) -> Iterator[CsvRow]:
        """Return the rows that are not empty, after the first `skip_lines` lines."""
        for line, cells in csv_rows(self._text_file, delimiter, skip_lines, strict=False):
            check_num_columns(self.path, len(cells))
            if "".join(cells).strip(_BLANK_CHARACTERS):
                yield CsvRow(line, [cell.strip() for cell in cells])

    def _first_records(self, delimiter: str, skip_lines: int, max_rows: int) -> list[CsvRow]:
        return list(islice(self._iter_records(delimiter, skip_lines), max_rows))

    def _column_names(self, layout: CsvLayout) -> list[str] | None:
        """Return the header's names. If it is one name short, add "" for a row-index column or an empty last column."""
        if layout.header is None:
            return None
        names = [layout.header.cells[0].removeprefix("# "), *layout.header.cells[1:]]  # np.savetxt adds "# "
        while len(names) > self.width and not names[-1]:
            names.pop()
        if len(names) + 1 != self.width or any(len(row) != self.width for row in self.preview):
            return names
        if not any(self.cells(-1)):
            return [*names, ""]
        first_column = self.cells(0)
        if is_row_counter(first_column) or not any(map(is_number, first_column)):
            return ["", *names]  # R writes row names without a header cell
        return names

    def _check_width(self, record: CsvRow, width: int) -> None:
        if len(record.cells) == width:
            return
        hint = "correct the line"
        if any("\n" in cell or self.delimiter in cell for cell in record.cells):
            hint = "check the quotes in this line"
        elif record.line == self._lines_before_data + 1:
            hint = "correct the line, or set data.delimiter, or data.skip_rows for lines above the table"
        raise row_width_error(self.path, record, width, self.delimiter, hint)

    def _report_layout(self, config: TableConfig, records: list[CsvRow], layout: CsvLayout) -> None:
        """Record the detected delimiter and header in the file's notes and warnings."""
        if self.delimiter != ",":
            self.notes.append(f"separated by {self.delimiter!r}")
        first = layout.header or layout.body[0]
        if layout.header is None:
            self.notes.append("no header")
        if layout.is_ambiguous:
            interpretation, opposite_setting = ("the header", "false") if layout.header else ("data", "true")
            self.warnings.append(
                f"{self.path}:{first.line}: the row {name_list(first.cells)} was read as {interpretation}; if that is"
                f" wrong, set data.header={opposite_setting}"
            )
        if config.skip_rows or first is not records[0]:
            self.skipped.append(f"{pluralize(first.line - 1, 'line')} above the table")
        for record in records:
            if first.line < record.line <= self._lines_before_data:
                self.warnings.append(
                    f"{self.path}:{record.line}: skipped the row {name_list(record.cells)} below the header, which has"
                    " no numbers; if it is the header itself, set data.skip_rows"
                )
