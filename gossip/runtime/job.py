"""Rank, device and job directory of this process.

`gosgd train` passes them to its workers in environment variables. Under plain torchrun the workers agree on the
directories through torchrun's store.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TypeVar

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import FileStore, PrefixStore, Store
from torch.distributed.rendezvous import rendezvous

from gosgd.gossip.communication.clock import WALL_CLOCK, Clock
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.relayed_store import supervised_hosts
from gosgd.gossip.communication.store.rendezvous import PATIENCE_S, Hosts, group_by_host, interface
from gosgd.gossip.communication.store.signed_records import SECRET, job_key
from gosgd.gossip.communication.store.time_limit import call_within
from gosgd.gossip.runtime.devices.device_assignment import find_accelerators, own_device
from gosgd.gossip.weights.sharded_replicas import GROUP_TIMEOUT, Shard
from gosgd.utils.errors import UserError

Result = TypeVar("Result")

JOB = "GOSGD_JOB"
"""Environment variable with the job directory's path, set by the launcher for its workers."""

REPLICA = "GOSGD_REPLICA"
"""Environment variable with the folder in which the processes of a worker find each other in a job on several hosts."""

_log = logging.getLogger("gosgd")
_SLOW_S = 10.0
_FEW_WORKERS = 16
SILENCE_S = 300.0
"""Time after which a collective operation fails because a worker does not take part."""

_stores: list[Store] = []
"""One per exchange; kept, because the object of rank 0 may be the server of the store."""


_provided: list[Callable[[], Job]] = []


def provide_job(find: Callable[[], Job]) -> None:
    """Let `Job.from_environment` call `find` from now on, because the environment is that which a script expects."""
    _provided.append(find)


@dataclass(frozen=True)
class Job:
    """A job, as one of its workers sees it.

    Attributes:
        rank: the number of this worker. It is below `workers`, unless the worker has joined later.
        workers: M, the number of workers that the job was started with.
        local_rank: index among the workers of this host.
        directory: the folder in shared memory through which the workers of this host find each other.
        supervised: whether a launcher owns the directory and removes it; otherwise the last worker does.
        hosts: the hosts of the job, or None if there is only one.
        shard: the position of this process in its worker, if a worker is a group of processes that hold one model.
        server: arguments of the interpreter that start a server process, for jobs without a launcher.
        clock: the wall clock, or the simulated time of this worker.
    """

    rank: int
    workers: int
    local_rank: int
    directory: ShmDirectory
    supervised: bool
    hosts: Hosts | None = None
    shard: Shard | None = None
    server: tuple[str, ...] = ("-m", "gosgd.gossip.central.server_process")  # a released default; see _compat.py
    clock: Clock = WALL_CLOCK

    @classmethod
    def from_environment(cls, shard: Shard | None = None) -> Job:
        """The job that the environment variables of the launcher or of torchrun describe; without them, one worker.

        Args:
            shard: this process's model shard, if the model is sharded. A job then consists of one shard per replica.

        Raises:
            UserError: the environment is incomplete, or the store at MASTER_ADDR cannot be reached.
            TimeoutError: a worker has not started, or the store does not answer.
        """
        if _provided and shard is None:
            return _provided[-1]()
        rank, workers = _integer("RANK", 0), _integer("WORLD_SIZE", 1)
        joined = JOB in os.environ and rank >= workers > 0  # it was added to a running job
        if not (joined or 0 <= rank < workers):
            raise UserError(f"got RANK={rank} and WORLD_SIZE={workers}, expected 0 <= RANK < WORLD_SIZE")
        count = shard.count if shard else 1
        local_rank, replicas = _integer("LOCAL_RANK", rank) // count, workers // count
        if JOB in os.environ:
            directory = ShmDirectory.open(os.environ[JOB])
            relayed = supervised_hosts(directory, rank // count, shard.index if shard else 0)
            if shard and shard.index:
                directory = directory.of_shard(shard.index)
            return cls(rank // count, replicas, local_rank, directory, supervised=True, hosts=relayed, shard=shard)
        if replicas == 1:
            if "WORLD_SIZE" not in os.environ and dist.is_initialized() and dist.get_world_size() > 1:
                raise UserError(
                    f"got {dist.get_world_size()} processes without RANK and WORLD_SIZE in their environment, expected"
                    " both variables to be set; start the script with torchrun, or set them before you build the"
                    " exchange"
                )
            if shard and workers > 1:
                _log.warning("all %d ranks form a single worker, so there is no peer to exchange weights with", workers)
            return cls(0, 1, local_rank, ShmDirectory.create(1, 1), supervised=False, shard=shard)
        directory, hosts = _agree(rank, workers, shard)
        several = len(hosts.ranks) > 1
        return cls(rank // count, replicas, local_rank, directory, False, hosts if several else None, shard)

    @property
    def local_ranks(self) -> Sequence[int]:
        """Ranks of the workers that started on this host."""
        return range(self.workers) if self.hosts is None else self.hosts.local_ranks

    @property
    def elastic(self) -> bool:
        """Whether hosts may join and leave the job. Each of them has a run directory of its own then."""
        return self.hosts is not None and self.hosts.elastic

    @property
    def is_large_simulation(self) -> bool:
        """Whether so many workers share the CPUs that communication between all pairs would dominate the cost."""
        return self.clock.simulated and self.workers > _FEW_WORKERS

    def started_at(self) -> float:
        """Time when the first worker of the job began to train, in seconds since 1970; now, if this is the first."""
        return self.directory.record_beginning(time.time())

    def abort(self) -> None:
        """Remove the directory of a failed job without a launcher."""
        if not self.supervised and self.rank == min(self.local_ranks):
            self.directory.remove()

    def device(self) -> torch.device:
        """The accelerator of this worker, or the CPU if the host has none; workers share accelerators if necessary."""
        if self.local_rank == 0 and (unusable := find_accelerators().unusable):
            _log.warning("not used: %s", unusable)
        return own_device(self.local_rank, len(self.local_ranks))

    def store(self, name: str, own_replica: bool = False) -> Store:
        """A key-value store that all processes of the job share until they are restarted.

        Args:
            name: prefix of the keys.
            own_replica: whether only the processes of this worker use it, which are on one host.
        """
        if self.hosts is None or self.supervised or own_replica:  # torchrun's store may be on a host that fails
            # One file for each name: a process that is killed while it writes leaves a file that blocks its readers.
            folder = Path(os.environ.get(REPLICA) or self.directory.of_all_shards().path)
            path = folder / f"store-{name}"
            path.touch(mode=0o600)  # torch would let other users read it
            return FileStore(str(path))
        # torchrun keeps its store over restarts, with the addresses of dead workers.
        return PrefixStore(f"{_attempt(None)}/{name}", _stores[-1])

    def process_group(self, device: torch.device, own_replica: bool = False) -> None:
        """Join torch.distributed's default group: with NCCL if every process has a GPU of its own, otherwise with gloo.

        NCCL refuses two ranks on one GPU.

        Args:
            own_replica: whether the group consists of the processes of this worker, not of the whole job.
        """
        shard = self.shard or Shard()
        rank, size = self.rank * shard.count + shard.index, self.workers * shard.count
        if own_replica:
            rank, size = shard.index, shard.count
        if self.supervised or own_replica:
            for library in ("GLOO", "NCCL"):  # not reachable from other hosts, whose name need not resolve
                os.environ.setdefault(f"{library}_SOCKET_IFNAME", "lo")
        elif self.hosts is not None and (name := interface(os.environ["MASTER_ADDR"])):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", name)  # a host's name often resolves to its loopback interface
        if self.is_large_simulation:  # connect two workers only when they first communicate
            os.environ.setdefault("TORCH_GLOO_LAZY_INIT", "1")
        store = self.store(f"replica-{shard.start}" if own_replica else "group", own_replica)
        own_gpu = self._has_own_gpu(device, store, rank, size)
        backend = dist.get_default_backend_for_device(device) if own_gpu else "gloo"
        if own_gpu and self.shard:  # which also agrees on numbers on the CPU
            backend = f"cpu:gloo,{device.type}:{backend}"
        dist.init_process_group(
            backend,
            store=store,
            device_id=device if own_gpu else None,
            rank=rank,
            world_size=size,
            timeout=GROUP_TIMEOUT if own_replica or self.workers == 1 else timedelta(seconds=SILENCE_S),
        )

    def _has_own_gpu(self, device: torch.device, store: Store, rank: int, size: int) -> bool:
        """Whether every process of a group has an accelerator of its own; all get the same answer."""
        name = f"{self.directory.host()}/{device}"
        if device.type == "cuda":
            name = str(torch.cuda.get_device_properties(device).uuid)
        store.set(f"device/{rank}", name)
        if device.type == "cpu":
            return False
        all_devices = {store.get(f"device/{other}") for other in range(size)}
        return len(all_devices) == size and not any(name.endswith(b"/cpu") for name in all_devices)


def _integer(name: str, default: int) -> int:
    text = os.environ.get(name, str(default))
    try:
        return int(text)
    except ValueError:
        raise UserError(f"got {name}={text!r} in the environment, expected a whole number") from None


def _attempt(shard: Shard | None) -> str:
    """Key prefix for this start of the workers and the newest exchange of this process."""
    exchange = f"{len(_stores)}.{shard.index}" if shard else str(len(_stores))
    return f"gosgd/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}/{exchange}"


def _agree(rank: int, workers: int, shard: Shard | None) -> tuple[ShmDirectory, Hosts]:
    """Agree with all workers on job directories, through torchrun's store; each exchange has its own."""
    if "MASTER_ADDR" not in os.environ or "MASTER_PORT" not in os.environ:
        raise UserError(
            f"got WORLD_SIZE={workers} without MASTER_ADDR and MASTER_PORT, expected the environment that torchrun"
            " sets; start the program with torchrun --nproc-per-node=N"
        )
    key = job_key()
    # torchrun serves its store before it starts the workers. Without it, worker 0 may start much later than this one.
    connect_s = PATIENCE_S if _torchrun_serves() else dist.constants.default_pg_timeout.total_seconds()
    with _warn_if_slow(rank, workers):
        try:
            shared, _, _ = _use_store(rank, connect_s, lambda: next(iter(rendezvous("env://", rank, workers))))
        except dist.DistError as error:
            why = str(error).partition("\n")[0]
            raise UserError(f"the rendezvous at {_where()} failed ({why}); check MASTER_ADDR and MASTER_PORT") from None
        _stores.append(shared)
        count = shard.count if shard else 1
        group = partial(group_by_host, shared, key, _attempt(shard), rank // count, workers // count)
        return _use_store(rank, 3 * PATIENCE_S, group)  # its own waits for workers end earlier, and name them


def _use_store(rank: int, seconds: float, call: Callable[[], Result]) -> Result:
    """Make a call that would wait forever for a store or a resolver that hangs."""
    silence = TimeoutError(
        f"worker {rank}: the store at {_where()} has not answered within {seconds:.0f} s; check that this host can"
        " resolve MASTER_ADDR, and that torchrun or worker 0, which hosts the rendezvous store, is running there"
    )
    return call_within(seconds, call, silence)


def _torchrun_serves() -> bool:
    """Return whether the store belongs to torchrun, and so outlives worker 0."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def _where() -> str:
    return f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"


@contextlib.contextmanager
def _warn_if_slow(rank: int, workers: int) -> Iterator[None]:
    """Log what this worker waits for if the block takes long."""
    serves = rank == 0 and not _torchrun_serves()
    text = f"worker {rank}: waiting at {_where()} for the others of {workers} workers, expected all to be started with"
    text += f" the same WORLD_SIZE, MASTER_ADDR, MASTER_PORT and {SECRET}"
    if serves:
        text += "; worker 0 cannot rejoin a running job alone: end the other workers and restart all"
    timer = threading.Timer(_SLOW_S, _log.warning, [text])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
