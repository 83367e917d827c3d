"""Finds the history rows missing from a Weights & Biases run. W&B drops unsent rows when a rank fails."""

import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

_BLOCK_BYTES, _FILE_HEADER_BYTES = 2**15, 7
_CHUNK_HEADER = struct.Struct("<IHB")
_WHOLE, _LAST = 1, 4


class WandbRows:
    """Tracks a script's `wandb.log` calls for one run from the start of the script, to tell which are already stored.

    Args:
        first_step: the run's step when this rank's first process initialized the run.
        began_at: the start time of that first process.
    """

    def __init__(self, run: Any, first_step: int, began_at: float) -> None:
        # An online run continues after the last step that the server has. An offline run begins a new file at step 0.
        self._is_offline = run.offline
        self._stored = _count_rows(run, began_at) if run.offline else run.step
        self._step, self._rows = first_step, 0
        self._has_open_row = False

    def is_stored(self, step: int | None, commit: bool | None) -> bool:
        """Count a `log` call with these arguments, and return whether the run has already stored its history row."""
        if step is not None and step > self._step:
            self._step, self._rows = step, self._rows + self._has_open_row
        is_stored: bool = (self._rows if self._is_offline else self._step) < self._stored
        self._has_open_row = not (step is None if commit is None else commit)
        if not self._has_open_row:
            self._step, self._rows = self._step + 1, self._rows + 1
        return is_stored


def _count_rows(run: Any, began_at: float) -> int:
    from wandb.proto.wandb_internal_pb2 import Record

    paths = Path(run.dir).parents[1].glob(f"offline-run-*/run-{run.id}.wandb")
    records = (one for path in paths if path.stat().st_mtime >= began_at for one in _records(path))
    return sum(Record.FromString(one).HasField("history") for one in records)


def _records(path: Path) -> Iterator[bytes]:
    """Yield the complete records of a .wandb file, which consists of a header and a log in LevelDB's format."""
    start, record = _FILE_HEADER_BYTES, b""
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            while start + _CHUNK_HEADER.size <= len(block):
                _, size, kind = _CHUNK_HEADER.unpack_from(block, start)
                start += _CHUNK_HEADER.size + size
                record += block[start - size : start]
                if kind in (_WHOLE, _LAST) and start <= len(block):
                    yield record
                    record = b""
            start = 0
