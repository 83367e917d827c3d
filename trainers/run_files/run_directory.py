"""Layout of a run directory. Its files are readable only by their owner.

config.yaml  config.resolved.yaml  env.json      configuration as given and with defaults; environment
config.secrets.json                              the values of the secrets that both configurations mask
objects/                                         functions, classes and arrays that were given to `gosgd.train`
lock  job.json                                   lock and shared-memory directory of the running job
secret                                           shared secret of a `gosgd launch slurm` job
metrics.jsonl                                    evaluations of the averaged model, one JSON object per line
workers/K/metrics.jsonl                          training metrics of worker K, one JSON object per line
workers/K/timeline.json                          activities and messages of worker K's first steps
server/metrics.jsonl                             metrics of the parameter server, if the method has one
workers/K/pid  server/pid                        process ids while the processes run
tb/                                              the same metrics for TensorBoard
checkpoints/worker-K/                            checkpoints of each worker, because their weights differ
checkpoints/server/                              snapshots of the parameter server's central weights
journal/                                         data that a `gosgd run` script needs to replay its steps
logs/                                            output of the workers, one folder per attempt
trace/                                           record of the messages between workers, with exchange.trace
final/model.safetensors  final/summary.json      the final average of the workers' models, and its evaluation
best/model.safetensors                           the averaged model with the best score, with train.monitor

`env.json` has the format version of the directory. `gosgd status` imports this module, which must not load torch.
"""

import contextlib
import errno
import fcntl
import functools
import json
import logging
import os
import platform
import shutil
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from gosgd.configs import stored_objects
from gosgd.configs.loader import RECIPES, LoadedConfig, conceal_text, dump, flatten, recipes
from gosgd.configs.loader import RESOLVED_CONFIG_FILE as RESOLVED_CONFIG_FILE
from gosgd.configs.removed_keys import is_dump, upgrade_stored
from gosgd.configs.secret_store import check_revealed, reveal, write_config
from gosgd.configs.yaml_document import Document, parse
from gosgd.gossip.communication.membership.liveness_locks import is_held
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, in_use
from gosgd.utils import format_versions, guarded_folders
from gosgd.utils.atomic_files import make_private_dir, write_atomically
from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import DISK_FULL, UserError, dotted
from gosgd.utils.format_versions import RUN_DIRECTORY, SUMMARY
from gosgd.utils.installed_packages import installed_version
from gosgd.utils.secret_options import mask_secrets

_log = logging.getLogger("gosgd")
_MAX_NOTICES = 100
_FIRST_VERSION_KEY = "first_format_version"
_FILE_KEYS_KEY = "file_keys"

_UNWRITABLE_ERRNOS = (*DISK_FULL, errno.ENOENT, errno.EEXIST)
"""errno values for a full disk, or for a path where no directory can be created."""
_SAVE_TIMEOUT_S = 8.0
"""How long to wait for the orphaned workers of a killed launcher to checkpoint and exit."""
_TAIL_BYTES = 1 << 16
_CHECK_INTERVAL_S = 0.5  # a network file system must not be asked in every step


class RunningJobPaths(NamedTuple):
    """A running job: its shared-memory directory and the working directory of its launcher."""

    job: ShmDirectory
    folder: Path


class RunDirectory:
    """Paths of one run, and the lock that keeps other jobs out of its directory.

    Attributes:
        unwritten_summary: the contents of final/summary.json, kept in memory if the disk was too full to write them.
    """

    def __init__(self, path: Path | str) -> None:
        self.path = Path(path)
        self.resolved = self.path / RESOLVED_CONFIG_FILE  # config file with all defaults filled in
        self._original_config_file = self.path / "config.yaml"
        self._environment_file = self.path / "env.json"
        self.metrics = self.path / "metrics.jsonl"
        self.tensorboard = self.path / "tb"
        self.checkpoints = self.path / "checkpoints"
        self.snapshots = self.checkpoints / "server"
        self.journal = self.path / "journal"
        self.logs = self.path / "logs"
        self.traces = self.path / "trace"
        self.final = self.path / "final"
        self.best = self.path / "best"
        self.summary = self.final / "summary.json"
        self.personal_layers_dir = self.final / "local"
        self.unwritten_summary: dict[str, Any] | None = None
        self.secret = self.path / "secret"
        self._job_file = self.path / "job.json"
        self._lock: int | None = None  # file descriptor of the lock file while it is held
        self._checked_at = 0.0
        self._must_be_new_run = self._created_directory = False

    def check(self, resume: bool) -> None:
        """Check that a run can use this directory without overwriting another run.

        Raises:
            UserError: the directory is not empty and `resume` is false, or it cannot be created or written to.
            NewerFormatError: a newer gosgd version wrote files in the directory.
        """
        try:
            os.fsencode(self.path.absolute()).decode("utf-8")
        except UnicodeDecodeError:  # safetensors could not read the checkpoints
            raise UserError(
                f"run.dir: got {str(self.path.absolute())!r}, expected a path that is UTF-8 on disk; choose another"
                " one, or if the locale is not UTF-8, set the environment variable PYTHONUTF8=1"
            ) from None
        ancestor = self._nearest_existing_ancestor()
        if not ancestor.is_dir():
            raise UserError(f"run.dir: got {ancestor}, which is a file; expected a directory")
        if not os.access(ancestor, os.W_OK | os.X_OK):
            raise UserError(
                f"run.dir: got {self.path}, where {ancestor} is not writable; expected a writable directory"
            )
        reserved_paths = [
            self._original_config_file,
            self._environment_file,
            self._job_file,
            self.traces,
            self.final,
            self.best,
        ]
        if resume and not self.resolved.exists() and (clashes := [path for path in reserved_paths if path.exists()]):
            raise UserError(
                f"run.dir: got {self.path}, which is not the directory of a run, but has {clashes[0].name}; expected an"
                " existing run to resume, or a new directory (run.dir=...)"
            )
        if not resume and self.path.is_dir() and any(self.path.iterdir()):
            raise UserError(
                f"run.dir: got {self.path}, which is not empty; expected a new directory (run.dir=...) or --resume auto"
            )
        if resume:
            from gosgd.gossip.communication.parameter_server import snapshots
            from gosgd.gossip.runtime import trace

            self.check_version()
            self.stored_summary()
            snapshots.check_versions(self.snapshots)
            trace.check_versions(self.traces)
        self._must_be_new_run = not resume

    def _nearest_existing_ancestor(self) -> Path:
        return next(path for path in [self.path, *self.path.absolute().parents] if os.access(path, os.F_OK))

    def check_room(self, model_bytes: int, setting: str) -> None:
        """Raise `UserError` if the disk has no room for the model. `setting` is the option to name in the message."""
        usage = shutil.disk_usage(self._nearest_existing_ancestor())
        replaced = sum(path.stat().st_size for path in self.final.glob("*.safetensors"))  # an earlier job's model
        if usage.total and usage.free + replaced < model_bytes:  # ramfs has no limit, and reports no size
            raise UserError(
                f"{setting}: got {self.path} with {size(usage.free)} free, expected {size(model_bytes)} for the model,"
                " and more for checkpoints; delete files there, or choose another disk"
            )

    def check_version(self) -> int:
        """Return the format version of the directory.

        Raises:
            NewerFormatError: a later release wrote it.
        """
        env_info = read_json_object(self._environment_file)
        inferred_version = 1 if "packages" in env_info and "id" not in env_info else 2
        return RUN_DIRECTORY.check_object(self._environment_file, env_info) or inferred_version

    def first_version(self) -> int:
        """Return the format version that the run began with. A resumed run keeps the behaviour of that time."""
        if not self._environment_file.is_file():
            return RUN_DIRECTORY.version
        first_version = self.read_environment().get(_FIRST_VERSION_KEY)
        return first_version if isinstance(first_version, int) else self.check_version()

    def file_keys(self) -> list[str]:
        """Return the dotted keys that the user's own YAML files, as opposed to recipes and overrides, have last set."""
        if isinstance(keys := self.read_environment().get(_FILE_KEYS_KEY), list):
            return keys
        with contextlib.suppress(UserError):  # earlier releases stored only the file's text
            document = parse(self.read_original_config(), str)
            if isinstance(document.data, dict) and document.data.get("name") not in recipes():
                return _own_keys(document) or []
        return []

    def prepare(self, loaded: LoadedConfig[Any], workers: int) -> None:
        """Lock the directory and write the configuration and the environment.

        Raises:
            UserError: another job uses the directory, or the disk is full. A new directory is removed again.
        """
        check_revealed(flatten(loaded.config.model_dump(mode="json")))
        self._created_directory = False  # reset, so that a failed restart never deletes existing checkpoints
        try:
            with self._wrap_disk_errors():
                self.path.parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(FileExistsError):
                    self.path.mkdir(mode=0o700)
                    self._created_directory = True
                self._write_files(loaded, workers)
        except BaseException:
            self.discard()
            raise

    def discard(self) -> None:
        """Undo `prepare`: delete the directory if it was newly created, so that a retry can use it, and unlock it."""
        # Delete only while holding the lock, because another job may have started using the directory.
        if self._created_directory and self._lock is not None:
            with contextlib.suppress(guarded_folders.FolderLostError):
                self.check_still_ours(now=True)
                shutil.rmtree(self.path, ignore_errors=True)
        self.release()

    def free_bytes(self) -> int | None:
        """Free bytes on the disk; None if the directory was removed."""
        try:
            return shutil.disk_usage(self.path).free
        except OSError:
            return None

    @contextlib.contextmanager
    def _wrap_disk_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in _UNWRITABLE_ERRNOS:
                raise
            raise UserError(
                f"run.dir: got {self.path}, where nothing can be written ({error.strerror}); expected a writable"
                " directory with free disk space"
            ) from None

    def _write_files(self, loaded_config: LoadedConfig[Any], workers: int) -> None:
        self.check_owner()
        self.lock_for_this_job()
        self._wait_for_earlier_job()
        if self._must_be_new_run and self.resolved.exists():
            raise UserError(
                f"run.dir: got {self.path}, which another job has used while this job was starting; expected a new"
                " directory"
            )
        self._must_be_new_run = False  # restarts of this job may reuse the directory
        for stale_pid_file in (*self.path.glob("workers/*/pid"), *self.path.glob("server/pid")):
            stale_pid_file.unlink(missing_ok=True)  # stale pid files, left by a host crash
        shutil.rmtree(self.traces, ignore_errors=True)  # a resumed run cannot append to the old message traces
        job_info = {"workers": workers, "job": self.job_number() + 1, "id": self.identity or uuid.uuid4().hex[:12]}
        versions = {format_versions.KEY: RUN_DIRECTORY.version, _FIRST_VERSION_KEY: self.first_version()}
        environment_info = versions | describe_environment() | job_info
        file_keys = _own_keys(loaded_config.document)
        environment_info[_FILE_KEYS_KEY] = self.file_keys() if file_keys is None else file_keys
        write_config(self.resolved, dump(loaded_config.config, concealed=True))  # first: it marks the folder as a run
        write_config(self._original_config_file, conceal_text(loaded_config.text))
        self._write_environment(environment_info)
        stored_objects.copy_into(self.path, dump(loaded_config.config))
        for folder in (self.checkpoints, self.logs, self.tensorboard, self.traces, self.final, self.path / "workers"):
            make_private_dir(folder)  # owner-only access also covers files that other libraries create inside

    def check_owner(self) -> None:
        """Reject a directory owned by another user, who could edit the config to make workers run arbitrary code."""
        with tempfile.TemporaryFile(dir=self.path) as probe_file:  # find our effective uid, which NFS may remap
            own_uid = os.fstat(probe_file.fileno()).st_uid
        if (owner_uid := self.path.stat().st_uid) not in (own_uid, 0) and os.getuid() != 0:
            raise UserError(
                f"run.dir: got {self.path}, which belongs to user {owner_uid}, who could replace its files; expected a"
                " directory that you own"
            )

    def read_config(self) -> dict[str, Any]:
        """Return the resolved config of a `gosgd train` or `gosgd run` job as nested dictionaries.

        Raises:
            UserError: the folder is not a run directory, the file is damaged, or a later release wrote it.
        """
        if not self.resolved.is_file():
            raise UserError(f"got {self.path} without {self.resolved.name}, expected a run directory")
        self.check_version()
        try:
            config = yaml.safe_load(self.resolved.read_text("utf-8"))
        except (yaml.YAMLError, UnicodeDecodeError) as error:
            raise UserError(f"{self.resolved}: cannot be read: {error}") from None
        if not isinstance(config, dict):
            raise UserError(f"{self.resolved}: cannot be read: the file is empty or is not a YAML mapping")
        upgrade_stored(config)
        return dict(reveal(config, self.path))

    def read_worker_metrics(self) -> dict[int, list[dict[str, Any]]]:
        """Return the metrics records by rank, omitting ranks that have none."""
        metrics = {int(file.parent.name): read_lines(file) for file in self.path.glob("workers/[0-9]*/metrics.jsonl")}
        return {rank: metrics[rank] for rank in sorted(metrics) if metrics[rank]}

    def read_original_config(self) -> str:
        """Return the config text that the latest job was started with, or "" if it cannot be read."""
        try:
            return self._original_config_file.read_text("utf-8")
        except OSError, ValueError:
            return ""

    def update_env_file(self, **entries: Any) -> None:
        """Add entries to `env.json`, unless the disk is full."""
        with contextlib.suppress(OSError):
            self._write_environment(self.read_environment() | entries)

    def _write_environment(self, entries: dict[str, Any]) -> None:
        write_config(self._environment_file, json.dumps(mask_secrets(entries), indent=2) + "\n")

    def add_notice(self, text: str) -> None:
        """Record a message for the launcher to print. `env.json` keeps only the most recent messages."""
        notices = [*self.notices(), (time.time(), text)]
        self.update_env_file(notices=notices[-_MAX_NOTICES:])

    def notices(self) -> list[tuple[float, str]]:
        """Return the latest job's `add_notice` messages as (timestamp, text) pairs, oldest first."""
        return [(timestamp, text) for timestamp, text in self.read_environment().get("notices", [])]

    def read_environment(self) -> dict[str, Any]:
        """Contents of `env.json`; empty if it does not exist.

        Raises:
            NewerFormatError: a later release wrote it.
        """
        env_info = read_json_object(self._environment_file)
        RUN_DIRECTORY.check_object(self._environment_file, env_info)
        return env_info

    @property
    def identity(self) -> str:
        """Unique id of the run, which stays the same when it is resumed; empty before its first job."""
        return str(self.read_environment().get("id", ""))

    def job_number(self) -> int:
        """Number of times this run has been resumed; -1 before its first job."""
        resume_count = self.read_environment().get("job")
        return resume_count if isinstance(resume_count, int) else -1

    def lock_for_this_job(self) -> None:
        """Lock the directory against other jobs, until `release` is called or this process exits."""
        if self._lock is not None:
            return
        self._lock = os.open(self.path / "lock", os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            fcntl.lockf(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:
            self.release()
            raise UserError(
                f"run.dir: got {self.path}, in which another job is running; expected a separate directory for each job"
                " (if the other job's host has crashed, a network file system may still hold its lock: delete"
                f" {self.path / 'lock'})"
            ) from None
        except OSError as error:
            _log.warning(
                "%s does not support file locks (%s): make sure that no job on another host uses this run directory",
                self.path,
                error.strerror,
            )

    def guard(self) -> None:
        """Let this process write here only as long as this is the directory that its job has locked."""
        guarded_folders.guard(self.path / "lock")

    def check_still_ours(self, now: bool = False) -> None:
        """Raise `FolderLostError` if the guarded directory is deleted, replaced or read-only.

        Args:
            now: whether to look even if the last look was a moment ago.
        """
        if now or time.monotonic() - self._checked_at > _CHECK_INTERVAL_S:
            self._checked_at = time.monotonic()
            guarded_folders.check_folder_of(self.path)

    def _wait_for_earlier_job(self) -> None:
        """Wait for the orphaned workers of a killed launcher to checkpoint and exit."""
        deadline = time.monotonic() + _SAVE_TIMEOUT_S
        while (running_job := self.running()) is not None:
            if time.monotonic() > deadline:
                self.release()
                active_ranks = ", ".join(map(str, sorted(running_job.job.ranks_in_use())))
                raise UserError(
                    f"run.dir: got {self.path}, which an earlier job is still using (workers: {active_ranks}); wait"
                    " for it to end, or stop its workers (their process ids are in workers/K/pid)"
                )
            time.sleep(0.05)

    def locked(self) -> bool:
        """Return whether another process holds the directory lock.

        Do not call this while holding the lock: it opens and closes the file, which releases a POSIX lock.
        """
        with contextlib.suppress(OSError):  # some network file systems have no locks
            return is_held(self.path / "lock")
        return False

    def release(self) -> None:
        """Release the directory lock, and stop guarding the directory."""
        guarded_folders.unguard(self.path)
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def write_job_file(self, job: ShmDirectory) -> None:
        """Record the shared-memory directory of the job for `gosgd train --join` and other commands.

        Raises:
            UserError: the disk is full.
        """
        job_json = json.dumps({"job": str(job.path), "folder": str(Path.cwd())})
        with self._wrap_disk_errors():
            write_atomically(self._job_file, lambda temp_path: temp_path.write_text(job_json + "\n"))

    def remove_job_file(self, job: ShmDirectory) -> None:
        """Remove `job.json` if the job's shared-memory directory has been removed."""
        if read_json_object(self._job_file).get("job") == str(job.path) and not job.path.exists():
            with contextlib.suppress(OSError):  # the directory has become read-only
                self._job_file.unlink()

    def running(self) -> RunningJobPaths | None:
        """Return the current user's job that is running in this directory on this host, if any."""
        job_info = read_json_object(self._job_file)
        try:
            path = Path(job_info["job"])
            if {self._job_file.stat().st_uid, path.stat().st_uid} != {os.getuid()} or not in_use(path):
                return None
            return RunningJobPaths(ShmDirectory.open(path), Path(job_info["folder"]))
        except OSError, ValueError, KeyError, TypeError:
            return None

    def stored_summary(self) -> dict[str, Any]:
        """Return `final/summary.json` in the current format, or {} if missing. It may predate the latest resume.

        Raises:
            NewerFormatError: a later release wrote it.
        """
        summary = read_json_object(self.summary)
        version = SUMMARY.check_object(self.summary, summary)
        if version is None and "job" not in summary and {"steps_total", "workers"} <= summary.keys():
            # Convert a format 1 summary, whose `steps` counts one worker's steps instead of the mean over all workers.
            # If the directory has a newer format, the run was resumed since, so mark the summary as stale with -1.
            job_number = self.job_number() if self.check_version() == 1 else -1
            return summary | {"steps": summary["steps_total"] // summary["workers"], "epochs": None, "job": job_number}
        return summary

    def summary_of_last_job(self) -> dict[str, Any]:
        """Return `final/summary.json`, or {} if it is missing or was written before the run was last resumed."""
        summary, job_number = self.stored_summary(), self.job_number()
        return summary if summary.get("job", job_number) == job_number else {}

    def read_summary(self) -> dict[str, Any] | None:
        """Return the current job's summary from disk, or from memory if the disk was full; None if there is none."""
        summary = self.stored_summary()
        return summary if summary.get("job") == self.job_number() else self.unwritten_summary

    def pid_file(self, rank: int | None) -> Path:
        """Return the path of a worker's pid file, or of the parameter server's if `rank` is None."""
        return (self.server_folder() if rank is None else self.worker_folder(rank)) / "pid"

    def timeline(self, rank: int) -> Path:
        """Return the path of the file that records when a worker computed, waited and sent data."""
        return self.path / "workers" / str(rank) / "timeline.json"

    def server_folder(self) -> Path:
        """Return the folder for the parameter server's metrics, creating it if needed."""
        return make_private_dir(self.path / "server")

    def worker_folder(self, rank: int) -> Path:
        """Folder of a worker's metrics, created if missing."""
        return make_private_dir(self.path / "workers" / str(rank))


def _own_keys(document: Document) -> list[str] | None:
    """Return the keys that the user has written into a file, or None if gosgd has written the document."""
    if not isinstance(document.data, dict) or is_dump(document.data):
        return None
    other_origins = "override ", f"{RECIPES}{os.sep}"
    return [dotted(path) for path, place in document.places.items() if path and not place.startswith(other_origins)]


def read_json_object(path: Path) -> dict[str, Any]:
    """Read a JSON object from a file, or return {} if the file is missing or invalid."""
    try:
        parsed = json.loads(path.read_text())
    except OSError, ValueError:
        return {}
    return parsed if isinstance(parsed, dict) else {}


def parse_timestamped_records(text: str) -> Iterator[dict[str, Any]]:
    """Parse JSON lines and yield the records that have a `time` field, skipping damaged or incomplete lines."""
    for line in text.splitlines():
        try:
            record = json.loads(line)
        except ValueError:
            continue
        if isinstance(record, dict) and isinstance(record.get("time"), int | float):
            yield record


def read_lines(path: Path) -> list[dict[str, Any]]:
    """Read the timestamped records of a JSON-lines file, sorted by time. Damaged lines are skipped."""
    text = path.read_text("utf-8", errors="replace") if path.is_file() else ""
    return sorted(parse_timestamped_records(text), key=lambda record: record["time"])


def read_last_line(path: Path) -> dict[str, Any]:
    """Return the last complete timestamped record of a JSON-lines file, or {}. Only the file's tail is read."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
            records = list(parse_timestamped_records(file.read().decode(errors="replace")))
    except OSError:
        return {}
    return records[-1] if records else {}


def describe_environment() -> dict[str, Any]:
    """Command line, machine and package versions, for reproducing a run."""
    return {
        "started": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
        "command": sys.argv,
        "python": platform.python_version(),
        "machine": platform.machine(),
        "system": platform.platform(),
        "cpus": os.cpu_count(),
        "packages": package_versions(),
    }


@functools.cache
def package_versions() -> dict[str, str]:
    """Return the versions of the main libraries. The torch version includes its build, as in 2.13.0+cpu."""
    import torch

    versions = {"torch": str(torch.__version__)}
    package_names = ("gosgd", "numpy", "pydantic", "safetensors")
    return versions | {package: installed_version(package) or "not installed" for package in package_names}
