"""One run of a sweep: its files and its state."""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Any

from gosgd.configs.loader import load
from gosgd.launch.jobs.file_digests import merge_digests, recorded_digests
from gosgd.launch.jobs.load_config import stored_config
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory, read_json_object
from gosgd.utils.atomic_files import open_to_append, to_json, write_atomically
from gosgd.utils.secret_options import mask_remembered

JOBS_DIR = "jobs"
ANY_RUN_DIR = "<run.dir>"
"""Stands for a run's own directory, also in the values that refer to it, wherever runs are compared."""


class State(Enum):
    """State of a sweep run. `UNFINISHED` means interrupted or still running."""

    FINISHED = "finished"
    DIVERGED = "diverged"
    FAILED = "failed"
    UNFINISHED = "unfinished"
    PENDING = "pending"

    @property
    def is_final(self) -> bool:
        """Whether the run has a result that retrying would not change."""
        return self in (State.FINISHED, State.DIVERGED)


class SweepRun:
    """The files of one run in a sweep directory."""

    def __init__(self, folder: Path, name: str) -> None:
        self.folder = folder
        self.name = name
        self.directory = RunDirectory(folder / name)
        self.job_file = folder / JOBS_DIR / f"{name}.yaml"  # configuration passed to `gosgd train`
        self.log = folder / JOBS_DIR / f"{name}.log"  # stdout and stderr, appended to on every launch of the run
        self.lock = folder / JOBS_DIR / f"{name}.lock"  # locked while the run trains
        self._record_file = folder / JOBS_DIR / f"{name}.json"

    @property
    def has_begun(self) -> bool:
        """Whether the run has been launched at least once."""
        return self.directory.resolved.is_file()

    def config(self) -> RunConfig:
        """Return the configuration stored in the run directory, or the planned one if the run has not started.

        Raises:
            UserError: the configuration is invalid, or a newer gosgd version wrote the run.
        """
        return stored_config(self.directory) or load(self.job_file, [], RunConfig).config

    def may_have_changed_on_resume(self) -> bool:
        """Return whether the user may have resumed the run with other settings. A sweep must not reuse such a run."""
        if not self.has_begun:
            return False
        if not self.job_file.is_file():
            return self.directory.job_number() > 0
        planned_key, stored_key = (
            config_key(load(path, [], RunConfig).config) for path in (self.job_file, self.directory.resolved)
        )
        # A run saved by an older version lacks newer keys. `config()` fills them in, so accept a match with it too.
        return planned_key != stored_key and planned_key != config_key(self.config())

    def state(self) -> State:
        """Determine the run's state from its summary file or, if training did not complete, from any saved error."""
        summary = self.directory.summary_of_last_job()
        if summary.get("interrupted") is False:
            return State.DIVERGED if summary.get("diverged") else State.FINISHED
        if failure := self._read_failure():
            return State.DIVERGED if failure["diverged"] else State.FAILED
        return State.UNFINISHED if self.has_begun else State.PENDING

    def reason(self) -> str:
        """Return the error message of the last attempt, or "" if it did not fail."""
        return str(self._read_failure().get("reason", ""))

    def _read_failure(self) -> dict[str, Any]:
        """Return the recorded failure, unless the run directory has been deleted or resumed since."""
        failure: dict[str, Any] = read_json_object(self._record_file).get("failure") or {}
        return failure if failure.get("job") == self.directory.job_number() else {}

    def files(self) -> dict[str, str]:
        """Return the content hash of each code and data file that the run was trained with, by file name."""
        if not self._has_trained():
            return {}
        return merge_digests(read_json_object(self._record_file).get("files", {}), recorded_digests(self.directory))

    def changed_files(self, current_digests: dict[str, str]) -> list[str]:
        """Return the user's code and data files that have changed since the run was trained."""
        return sorted(name for name, digest in self.files().items() if current_digests.get(name, digest) != digest)

    def _has_trained(self) -> bool:
        return self.state().is_final or any(self.directory.checkpoints.glob("*/step-*"))

    def record_start(self) -> None:
        """Clear the previous launch's error. If training starts from scratch, clear the rest of jobs/NAME.json too."""
        record = read_json_object(self._record_file) if self._has_trained() else {}
        write_text(self._record_file, to_json(record | {"failure": None}, indent=2) + "\n")

    def record_failure(self, reason: str, diverged: bool = False) -> None:
        reason = mask_remembered(reason)
        self._update_record(failure={"reason": reason, "diverged": diverged, "job": self.directory.job_number()})

    def best_on_test(self) -> dict[str, float | None]:
        """Return the test metrics of the best model, which earlier releases stored here instead of in the summary."""
        return dict(read_json_object(self._record_file).get("best_on_test", {}))

    def _update_record(self, **entries: Any) -> None:
        write_text(self._record_file, to_json(read_json_object(self._record_file) | entries, indent=2) + "\n")


def config_key(config: RunConfig) -> str:
    """Return a key for comparing configurations, without the settings that cannot change what a run has trained."""
    key = json.dumps(config.model_dump(mode="json", exclude={"run": {"dir", "allow", "eval_test"}}), sort_keys=True)
    return key.replace(json.dumps(config.run.dir)[1:-1], ANY_RUN_DIR) if config.run.dir else key


def write_text(path: Path, text: str) -> None:
    """Replace a file atomically."""
    write_atomically(path, lambda temp_path: temp_path.write_text(text, "utf-8"))


@contextlib.contextmanager
def file_lock(path: Path, wait: bool = True) -> Iterator[bool]:
    """Hold a file lock that forked children do not inherit. Without `wait`, yield False if it is already held."""
    fd = open_to_append(path)
    try:
        yield _acquire_lock(fd, wait)
    finally:
        os.close(fd)


def _acquire_lock(fd: int, wait: bool) -> bool:
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:  # if the file system does not support locks, proceed as if the lock was acquired
        return not isinstance(error, BlockingIOError | PermissionError)
    return True
