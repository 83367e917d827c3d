"""File-backed key-value store for workers. Each host's launcher process (supervisor) syncs it with the other hosts.

Only supervisors connect to the `TCPStore`. As a result, workers never block on it, workers can restart while it is
down, and its contents can be restored from the files.
"""

import contextlib
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from urllib.parse import quote, unquote

from torch.distributed import DistStoreError, Store

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.utils.atomic_files import write_shm_text

_LOCAL_RECORDS_DIR = "own-records"
_REMOTE_RECORDS_DIR = "others-records"
_HOST_FILE = "host.json"
_POLL_S = 0.01


class RelayedStore(Store):
    """Implements the subset of torch's `Store` that `Hosts` uses, backed by files in the shared-memory directory.

    Each key must have one writer at a time. Writes are atomic, so a writer may be killed at any point.
    """

    def __init__(self, directory: ShmDirectory) -> None:
        super().__init__()
        self._local_dir = directory.path / _LOCAL_RECORDS_DIR
        self._remote_dir = directory.path / _REMOTE_RECORDS_DIR
        self._remote_records: Mapping[str, str] = {}

    # ---- called by workers

    def set(self, key: str, value: str) -> None:
        """Write a value to a local file, which this host's launcher process forwards to the other hosts."""
        _write_record(self._local_dir, key, value)

    def get(self, key: str) -> bytes:
        """Return a key's value, or empty bytes if missing. Values written on this host override other hosts' values."""
        for folder in (self._local_dir, self._remote_dir):
            with contextlib.suppress(FileNotFoundError):
                return _record_path(folder, key).read_bytes()
        return b""

    def add(self, key: str, value: int) -> int:
        total = int(self.get(key) or 0) + value
        if value:
            self.set(key, str(total))
        return total

    def check(self, keys: list[str]) -> bool:
        return all(self.get(key) for key in keys)

    def wait(self, keys: list[str], timeout: timedelta = timedelta(0)) -> None:
        """Block until all keys have values. Raises `DistStoreError` on timeout."""
        deadline = time.monotonic() + timeout.total_seconds()
        while not self.check(keys):
            if time.monotonic() > deadline:
                raise DistStoreError(f"no host has written {keys}")
            time.sleep(_POLL_S)

    def clone(self) -> RelayedStore:
        """Return `self`, because threads can share this store."""
        return self

    # ---- called by this host's launcher process

    def local_records(self) -> dict[str, str]:
        """Return all records written by workers on this host."""
        records = {}
        for path in self._local_dir.glob("[!.]*"):
            with contextlib.suppress(FileNotFoundError):  # the job has ended
                records[unquote(path.name)] = path.read_text("utf-8")
        return records

    def deliver(self, records: Mapping[str, str]) -> None:
        """Replace the local copy of the other hosts' records."""
        for key in self._remote_records.keys() - records.keys():
            _record_path(self._remote_dir, key).unlink(missing_ok=True)
        for key, value in records.items():
            if value != self._remote_records.get(key):
                _write_record(self._remote_dir, key, value)
        self._remote_records = records


def _record_path(folder: Path, key: str) -> Path:
    return folder / quote(key, safe="")


def _write_record(folder: Path, key: str, value: str) -> None:
    with contextlib.suppress(FileNotFoundError):  # the job has ended
        folder.mkdir(mode=0o700, exist_ok=True)
    write_shm_text(_record_path(folder, key), value)


@dataclass(frozen=True)
class HostFile:
    """Settings that a host's launcher process passes to its workers through a file in shared memory."""

    key: str  # the job's signing key, hex-encoded
    ranks: Sequence[int]  # ranks of the workers on this host
    generations: Sequence[int]  # initial restart count of each of these ranks
    elastic: bool  # whether hosts may join and leave during training
    address: str  # the IP address at which the workers listen

    def write(self, directory: ShmDirectory) -> None:
        """Write the settings file. Call this before starting the workers."""
        _write_record(directory.path, _HOST_FILE, json.dumps(asdict(self)))


def supervised_hosts(directory: ShmDirectory, rank: int | None, shard: int) -> Hosts | None:
    """Load the multi-host settings that the launcher wrote for this worker, or return None in a single-host job.

    Args:
        directory: the job's top-level shared-memory directory.
        rank: None for the parameter server.
        shard: index of this process within a multi-GPU worker. Processes with the same index exchange weights.
    """
    try:
        host_file = HostFile(**json.loads((directory.path / _HOST_FILE).read_text()))
    except FileNotFoundError:
        return None
    key = bytes.fromhex(host_file.key)
    hosts = Hosts(
        RelayedStore(directory),
        key,
        f"shard-{shard}",
        [host_file.ranks],
        host_file.ranks,
        host_file.elastic,
        host_file.address,
    )
    if rank is not None:
        hosts.skip_generations(rank, host_file.generations[host_file.ranks.index(rank)])
    return hosts
