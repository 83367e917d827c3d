"""Deletes a checkpoint that a failed process left half-written. Otherwise every restart would fail to load it."""

import contextlib
import logging
import os
import shutil
import zipfile
from collections.abc import Iterator
from pathlib import Path

from gosgd.extras.run.ranks.ranks import Ranks

_log = logging.getLogger("gosgd")


@contextlib.contextmanager
def writing(ranks: Ranks, path: Path, last_file: str = "") -> Iterator[None]:
    """Record on the board that the `with` block is writing a file, or a folder whose final file is `last_file`."""
    is_outermost = ranks.board.put(_record(ranks), os.fsencode(f"{path.absolute()}\0{last_file}"))
    try:
        yield
    finally:
        if is_outermost:
            ranks.board.remove(_record(ranks))


def remove_unfinished(ranks: Ranks) -> None:
    """Delete any incomplete checkpoint that this rank's previous process left. Call this before the script starts."""
    record = ranks.board.get(_record(ranks))
    if record is None:
        return
    name, _, last_file = os.fsdecode(bytes(record)).partition("\0")
    path = Path(name)
    if last_file and path.is_dir() and not (path / last_file).exists():
        shutil.rmtree(path, ignore_errors=True)
    elif not last_file and path.is_file() and not zipfile.is_zipfile(path):  # a truncated zip file lacks its index
        path.unlink()
    else:
        name = ""
    if name:
        _log.warning("%s was removed, because rank %d failed while writing it", name, ranks.rank)
    ranks.board.remove(_record(ranks))


def _record(ranks: Ranks) -> str:
    return f"writing-{ranks.rank}-{ranks.own.host}"
