"""Removes a checkpoint that a process was writing when it died. Its restart would load it, and fail every time."""

from __future__ import annotations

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
    """Record on the board that a block writes a file, or a folder that is complete once it has `last_file`."""
    is_outermost = ranks.board.put(_record(ranks), os.fsencode(f"{path.absolute()}\0{last_file}"))
    try:
        yield
    finally:
        if is_outermost:
            ranks.board.remove(_record(ranks))


def remove_unfinished(ranks: Ranks) -> None:
    """Remove the incomplete checkpoint that this rank's predecessor has left, before the script begins."""
    record = ranks.board.get(_record(ranks))
    if record is None:
        return
    name, _, last_file = os.fsdecode(bytes(record)).partition("\0")
    path = Path(name)
    if last_file and path.is_dir() and not (path / last_file).exists():
        shutil.rmtree(path, ignore_errors=True)
    elif not last_file and path.is_file() and not zipfile.is_zipfile(path):  # an archive has its index at the end
        path.unlink()
    else:
        name = ""
    if name:
        _log.warning("%s was removed, because rank %d failed while writing it", name, ranks.rank)
    ranks.board.remove(_record(ranks))


def _record(ranks: Ranks) -> str:
    return f"writing-{ranks.rank}-{ranks.own.host}"
