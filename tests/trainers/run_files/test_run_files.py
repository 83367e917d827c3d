"""Metrics files and the run directory: atomic writes, private permissions, no overwriting of other runs."""

import errno
import fcntl
import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.commands import Command, environment
from support.interpreters import python
from support.remote_objects import RemoteError, in_new_process, reaped

from gosgd.configs import load
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.loggers import Metrics, flatten_scalars
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.atomic_files import write_atomically


def test_failed_atomic_write_keeps_old_file_and_removes_temp_file(tmp_path):
    path = tmp_path / "summary.json"
    write_atomically(path, lambda draft: draft.write_text("one"))

    def fail(draft):
        draft.write_text("tw")
        raise OSError(errno.ENOSPC, "disk")

    with pytest.raises(OSError, match=f"disk: '{path}'"):
        write_atomically(path, fail)
    assert path.read_text() == "one"
    assert [one.name for one in tmp_path.iterdir()] == ["summary.json"]


def test_metrics_are_json_lines(tmp_path):
    metrics = Metrics(tmp_path / "metrics.jsonl")
    metrics.write(3, {"loss": 0.5, "exchange": {"mass": 0.25, "staleness_mean": None}})
    metrics.close()
    (line,) = [json.loads(text) for text in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert (line["step"], line["loss"], line["exchange"]["staleness_mean"]) == (3, 0.5, None)
    assert flatten_scalars({"exchange": line["exchange"]}) == {"exchange/mass": 0.25}


def test_metrics_file_is_reopened_after_descriptor_becomes_invalid(tmp_path, caplog):
    """Simulate the failover of a file server by replacing the descriptor with a read-only one."""
    metrics = Metrics(tmp_path / "metrics.jsonl")
    metrics.write(1, {})
    with Path(os.devnull).open() as unwritable:
        os.dup2(unwritable.fileno(), metrics._file)
    for step in (2, 3):
        metrics.write(step, {})
    metrics.close()
    lines = [json.loads(text) for text in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert [(line["step"], line.get("lines_lost")) for line in lines] == [(1, None), (3, 1)]
    assert caplog.text.count("metrics of step 2 not written, training continues") == 1


def test_full_disk_drops_metrics_records_without_stopping_training(tmp_path):
    """A file-size limit simulates a full disk.

    Partial records are removed, and the next record counts the lost ones.
    """
    program = """
import resource, signal, sys
from pathlib import Path
from gosgd.trainers.run_files.loggers import Metrics
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
path = Path(sys.argv[1]) / "metrics.jsonl"
metrics = Metrics(path)
metrics.write(1, {"loss": 1.0})
resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + 10, resource.RLIM_INFINITY))
for step in (2, 3):
    metrics.write(step, {"loss": 1.0})
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
metrics.write(4, {"loss": 1.0})
metrics.close()
"""
    with Command(tmp_path, ["-c", program, str(tmp_path)], environment(), python) as process:
        _, err = process.communicate()
    assert process.returncode == 0, err
    lines = [json.loads(text) for text in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert [(line["step"], line.get("lines_lost")) for line in lines] == [(1, None), (4, 2)]
    assert err.count("metrics of step 2 not written, training continues") == 1
    assert "metrics of step 3" not in err


def test_run_files_have_owner_only_permissions(tmp_path):
    loaded = load("digits", [], RunConfig)
    directory = RunDirectory(tmp_path / "new")
    directory.prepare(loaded, workers=1)
    metrics = Metrics(directory.worker_folder(0) / "metrics.jsonl", loggers.build(loaded.config, directory, "worker-0"))
    metrics.write(1, {"loss": 0.5})
    metrics.close()
    directory.release()
    own = [path for path in directory.path.rglob("*") if directory.tensorboard not in path.parents]
    assert len(own) > 8
    assert {path.stat().st_mode & 0o777 for path in (directory.path, *own) if path.is_dir()} == {0o700}
    assert {path.stat().st_mode & 0o777 for path in own if path.is_file()} == {0o600}


@pytest.mark.parametrize("mode", [0o700, 0o750, 0o755])
def test_existing_run_directory_keeps_its_permissions(tmp_path, mode):
    directory = RunDirectory(tmp_path / "mine")
    directory.path.mkdir()
    directory.path.chmod(mode)
    directory.prepare(load("digits", [], RunConfig), workers=1)
    directory.release()
    assert directory.path.stat().st_mode & 0o777 == mode
    assert {path.stat().st_mode & 0o077 for path in directory.path.iterdir()} == {0}


def test_free_bytes_returns_none_only_for_missing_directory(tmp_path):
    assert RunDirectory(tmp_path).free_bytes() > 0
    assert RunDirectory(tmp_path / "removed").free_bytes() is None


def test_job_number_increments_with_each_job_in_run_directory(tmp_path):
    directory = RunDirectory(tmp_path / "run")
    assert directory.job_number() == -1
    for number in range(3):
        directory.prepare(load("digits", [], RunConfig), workers=1)
        directory.release()
        assert directory.job_number() == number
    (directory.path / "env.json").write_text("rubbish")
    assert directory.job_number() == -1


def test_nonempty_run_directory_is_rejected_without_resume(tmp_path):
    directory = RunDirectory(tmp_path / "run")
    directory.check(resume=False)
    directory.path.mkdir()
    directory.check(resume=False)
    (directory.path / "notes.txt").write_text("mine")
    with pytest.raises(ValueError, match="not empty; expected a new directory"):
        directory.check(resume=False)
    directory.check(resume=True)
    with pytest.raises(ValueError, match="which is a file"):
        RunDirectory(directory.path / "notes.txt").check(resume=True)


@pytest.mark.parametrize("name", ["config.yaml", "trace/mine.json", "final/model.safetensors"])
def test_directory_with_unrelated_files_is_rejected_as_run_directory(tmp_path, name):
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("mine")
    with pytest.raises(ValueError, match="which is not the directory of a run, but has "):
        RunDirectory(tmp_path).check(resume=True)


def test_partially_initialized_run_directory_can_be_resumed(tmp_path):
    directory = RunDirectory(tmp_path / "run")
    (directory.path / "config.yaml").mkdir(parents=True)  # so that this file cannot be written
    with pytest.raises(IsADirectoryError):
        directory.prepare(load("digits", [], RunConfig), workers=1)
    (directory.path / "config.yaml").rmdir()
    directory.check(resume=True)


def test_failed_restart_on_full_disk_keeps_config_and_checkpoints(tmp_path, monkeypatch):
    loaded, directory = load("digits", [], RunConfig), RunDirectory(tmp_path / "run")
    directory.prepare(loaded, workers=1)

    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("gosgd.trainers.run_files.run_directory.write_config", fail)
    with pytest.raises(ValueError, match="where nothing can be written"):
        directory.prepare(loaded, workers=1)
    assert directory.resolved.is_file()
    assert directory.checkpoints.is_dir()


def test_a_directory_that_another_job_has_used_since_it_was_checked_is_rejected(tmp_path):
    loaded = load("digits", [], RunConfig)
    quick, slow = (RunDirectory(tmp_path / "run") for _ in range(2))
    for directory in (quick, slow):
        directory.check(resume=False)
    quick.prepare(loaded, workers=1)
    quick.release()
    with pytest.raises(ValueError, match="another job has used while this job was starting; expected a new directory"):
        slow.prepare(loaded, workers=1)
    assert quick.job_number() == 0


def test_a_new_directory_that_another_job_has_locked_first_is_not_removed(tmp_path, monkeypatch):
    loaded, slow = load("digits", [], RunConfig), RunDirectory(tmp_path / "run")
    with reaped([in_new_process(RunDirectory, tmp_path / "run")]) as (quick,):
        quick.answer()
        # Let the other job start after this one has created the directory, but before it has locked it.
        monkeypatch.setattr(slow, "check_owner", lambda: quick.ask("prepare", loaded, 1))
        with pytest.raises(ValueError, match="in which another job is running"):
            slow.prepare(loaded, workers=1)
        assert slow.resolved.is_file()


def test_run_directory_owned_by_another_user_is_rejected(tmp_path, monkeypatch):
    """The directory's owner could replace the config, which specifies the code that the workers run."""
    loaded, directory = load("digits", [], RunConfig), RunDirectory(tmp_path / "theirs")
    directory.path.mkdir()
    owner = os.getuid() or 1000
    os.chown(directory.path, owner, -1)  # not root, whose directories are accepted
    refused = pytest.raises(ValueError, match=f"theirs, which belongs to user {owner}, who could replace its files")
    with monkeypatch.context() as patch, refused:
        patch.setattr(os, "getuid", lambda: owner + 1)
        patch.setattr(os, "fstat", lambda descriptor: SimpleNamespace(st_uid=owner + 1))
        directory.prepare(loaded, workers=1)
    assert not [*directory.path.iterdir()]


def test_stale_pid_files_are_removed(tmp_path):
    """The PIDs in stale files may since have been reused by other processes."""
    directory = RunDirectory(tmp_path / "run")
    files = [directory.pid_file(3), directory.pid_file(None)]
    for file in files:
        file.write_text("1\n")
    directory.prepare(load("digits", [], RunConfig), workers=2)
    directory.release()
    assert not any(file.exists() for file in files)


def test_run_directory_lock_excludes_concurrent_jobs(tmp_path, monkeypatch):
    loaded = load("digits", [], RunConfig)
    directory = RunDirectory(tmp_path / "run")
    directory.prepare(loaded, workers=1)
    with reaped([in_new_process(RunDirectory, tmp_path / "run")]) as (again,):
        again.answer()
        running = (
            r"in which another job is running; expected a separate directory for each job \(.*: delete .*/run/lock\)"
        )
        with pytest.raises(RemoteError, match=running):
            again.ask("prepare", loaded, 1)
        directory.release()
        again.ask("prepare", loaded, 1)
        # Querying the lock must not acquire it even briefly, because a job might try to start at that moment.
        monkeypatch.setattr(fcntl, "lockf", lambda *_: pytest.fail("it is locked"))
        assert directory.locked()
        again.ask("release")
        assert not directory.locked()


def test_file_system_without_lock_support_only_warns(tmp_path, monkeypatch, caplog):
    def lock(descriptor, how):
        raise OSError(errno.ENOSYS, "Function not implemented")  # as on Lustre without the flock mount option

    monkeypatch.setattr("gosgd.trainers.run_files.run_directory.fcntl.lockf", lock)
    directory = RunDirectory(tmp_path / "run")
    directory.prepare(load("digits", [], RunConfig), workers=1)
    directory.release()
    assert (
        "run does not support file locks (Function not implemented): make sure that no job on another host uses this"
        " run directory" in caplog.text
    )
