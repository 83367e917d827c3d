"""Log files: one folder per attempt, also after deletions; a full disk does not end the job."""

import os
from pathlib import Path

from gosgd.launch.supervisor.supervised_process import ProcessLogs


def test_attempt_numbering_continues_after_old_logs_are_deleted(tmp_path):
    first, second = (ProcessLogs(tmp_path, "worker-0") for _ in range(2))
    for path in (first.stdout, first.stderr):
        path.unlink()
    first.folder.rmdir()
    assert second.folder.name == "attempt-1"
    assert ProcessLogs(tmp_path, "worker-0").folder.name == "attempt-2"


def test_only_the_end_of_a_log_is_read(tmp_path):
    logs = ProcessLogs(tmp_path, "worker-0")
    os.truncate(logs.stderr, 1 << 40)
    with logs.stderr.open("a") as file:
        file.write("\none\n\nother\n")
    assert logs.errors()[1:] == ["one", "other"]


def test_output_goes_to_devnull_if_log_file_cannot_be_created(tmp_path):
    (tmp_path / "worker-0").touch()  # makes creating the folder fail, as on a full disk
    logs = ProcessLogs(tmp_path, "worker-0")
    assert logs.stdout == logs.stderr == Path(os.devnull)
    assert logs.errors() == []
