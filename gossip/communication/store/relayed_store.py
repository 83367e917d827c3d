"""The store of supervised workers in a job on several hosts: files that their supervisors pass on to each other.

Only supervisors connect to torch's store. So no worker waits for it, a worker can be restarted while it is lost, and a
store that has been lost can be filled again from the files.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from urllib.parse import quote, unquote

from torch._C._distributed_c10d import Store
from torch.distributed import DistStoreError

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.utils.atomic_files import write_text_in_job

_OWN = "own-records"
_OTHERS = "others-records"
_HOST = "host.json"
_POLL_S = 0.01


class RelayedStore(Store):
    """The operations of torch's `Store` that `Hosts` uses, on files in a job directory.

    Each key must have one writer at a time. A file is replaced as a whole, so its writer may be killed at any time.
    """

    def __init__(self, directory: ShmDirectory) -> None:
        super().__init__()
        self._own = directory.path / _OWN
        self._others = directory.path / _OTHERS
        self._delivered: Mapping[str, str] = {}

    # ---- for workers

    def set(self, key: str, value: str) -> None:
        """Write a value, which the supervisor passes on to the other hosts."""
        _write(self._own, key, value)

    def get(self, key: str) -> bytes:
        """Return a value of this host or, without one, of another host. It is empty if there is none."""
        for folder in (self._own, self._others):
            with contextlib.suppress(FileNotFoundError):
                return _file(folder, key).read_bytes()
        return b""

    def add(self, key: str, value: int) -> int:
        """Add to a counter, and return its new value."""
        total = int(self.get(key) or 0) + value
        if value:
            self.set(key, str(total))
        return total

    def check(self, keys: list[str]) -> bool:
        """Return whether all keys have values."""
        return all(self.get(key) for key in keys)

    def wait(self, keys: list[str], timeout: timedelta = timedelta(0)) -> None:
        """Wait until all keys have values.

        Raises:
            DistStoreError: the time is over.
        """
        deadline = time.monotonic() + timeout.total_seconds()
        while not self.check(keys):
            if time.monotonic() > deadline:
                raise DistStoreError(f"no host has written {keys}")
            time.sleep(_POLL_S)

    def clone(self) -> RelayedStore:
        """Return this store, which threads can share."""
        return self

    # ---- for the supervisor

    def own_records(self) -> dict[str, str]:
        """Return all that the workers of this host have written."""
        records = {}
        for path in self._own.glob("[!.]*"):
            with contextlib.suppress(FileNotFoundError):  # the job has ended
                records[unquote(path.name)] = path.read_text()
        return records

    def deliver(self, records: Mapping[str, str]) -> None:
        """Replace the records of the other hosts."""
        for key in self._delivered.keys() - records.keys():
            _file(self._others, key).unlink(missing_ok=True)
        for key, value in records.items():
            if value != self._delivered.get(key):
                _write(self._others, key, value)
        self._delivered = records


def _file(folder: Path, key: str) -> Path:
    return folder / quote(key, safe="")


def _write(folder: Path, key: str, value: str) -> None:
    with contextlib.suppress(FileNotFoundError):  # the job has ended
        folder.mkdir(mode=0o700, exist_ok=True)
    write_text_in_job(_file(folder, key), value)


@dataclass(frozen=True)
class HostFile:
    """What a supervisor tells its workers about their host, in a file of the job directory.

    Attributes:
        key: of the job, as hexadecimal digits.
        ranks: of the workers of this host.
        generations: for each of these ranks, the generation of its first member on this host.
        elastic, interface: see `Hosts`.
    """

    key: str
    ranks: Sequence[int]
    generations: Sequence[int]
    elastic: bool
    interface: str | None

    def write(self, directory: ShmDirectory) -> None:
        """Write the file, before the workers start."""
        _write(directory.path, _HOST, json.dumps(asdict(self)))


def supervised_hosts(directory: ShmDirectory, rank: int, shard: int) -> Hosts | None:
    """Return the hosts of a supervised worker's job, or None if the job runs on this host alone.

    Args:
        directory: of the job, for all shards.
        shard: number of this process in its worker. The processes with the same number exchange with each other.
    """
    try:
        host = HostFile(**json.loads((directory.path / _HOST).read_text()))
    except FileNotFoundError:
        return None
    key = bytes.fromhex(host.key)
    hosts = Hosts(
        RelayedStore(directory), key, f"shard-{shard}", [host.ranks], host.ranks, host.elastic, host.interface
    )
    hosts.skip_generations(rank, host.generations[host.ranks.index(rank)])
    return hosts
