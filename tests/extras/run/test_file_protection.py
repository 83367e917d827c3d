"""A replaying script changes no existing file, however it opens it."""

import os
from pathlib import Path

import pytest
from support.remote_objects import in_new_process, reaped

from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.recovery.file_protection import FileProtection
from gosgd.extras.run.recovery.log_files import LogFiles

pytestmark = pytest.mark.slow


def replay_and_continue(folder):
    logs = LogFiles(folder / "journal", Board(folder / "board"), 0, exempt=(f"{folder}/journal",))
    protection = FileProtection(logs, lambda: False, lambda: None)
    with (folder / "history").open("r+") as file:
        text = file.read()
        file.seek(0)
        file.truncate()
        file.write(text + " again")
    with os.fdopen(os.open(folder / "weights", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "wb") as file:
        file.write(b"replayed")
    with open(folder / "weights", "w", opener=os.open) as file:
        file.write("replayed")
    with (folder / "table").open("r+b") as table:
        table.write(b"xx")
        log = os.open(folder / "log", os.O_WRONLY | os.O_TRUNC)
        os.write(log, b"replayed")
        protection.end()
        table.write(b"yy")
        os.write(log, b" new")
    (folder / "read").write_text(text)


def test_writes_in_place_and_through_descriptors_are_discarded_until_the_replay_ends(tmp_path):
    for name in ("history", "weights", "table", "log"):
        Path(tmp_path, name).write_text("old")
    with reaped([in_new_process(replay_and_continue, tmp_path)]) as (process,):
        process.answer()
    found = [Path(tmp_path, name).read_text() for name in ("read", "history", "weights", "table", "log")]
    assert found == ["old", "old", "old", "olyy", "old new"]
