"""The rank, device and shared-memory directory of this process.

`gosgd train` passes them in environment variables. Under plain torchrun, the workers set up the directories through
torchrun's rendezvous store.
"""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import FileStore, PrefixStore, Store, TCPStore

from gosgd.gossip.communication.clock import WALL_CLOCK, Clock
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.network import (
    LOOPBACK,
    address_towards,
    bind_gloo,
    bind_nccl,
    check_private,
    host_address,
    resolve,
    serve_store,
)
from gosgd.gossip.communication.store.relayed_store import supervised_hosts
from gosgd.gossip.communication.store.rendezvous import (
    RENDEZVOUS_TIMEOUT_S,
    Hosts,
    group_by_host,
)
from gosgd.gossip.communication.store.signed_records import SECRET_ENV, job_key
from gosgd.gossip.communication.store.time_limit import call_with_timeout
from gosgd.gossip.runtime.devices.device_assignment import assign_device, find_accelerators
from gosgd.gossip.weights.sharded_replicas import INTRA_WORKER_TIMEOUT, Shard
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import warn_if_torch_is_untested
from gosgd.utils.launcher_variables import join_launcher, srun_tasks, whole_number

SHM_DIR_ENV = "GOSGD_JOB"
"""Environment variable in which the launcher passes the path of the shared-memory directory to its workers."""

REPLICA_DIR_ENV = "GOSGD_REPLICA"
"""Environment variable with the directory in which a multi-process worker's ranks rendezvous in a multi-host job."""

_log = logging.getLogger("gosgd")
_SLOW_RENDEZVOUS_S = 10.0
_NAME_TIMEOUT_S = 30.0
"""How long to wait for MASTER_ADDR to resolve. Kubernetes publishes the name of a pod only after it has started."""
_LARGE_SIMULATION_WORKERS = 16
COLLECTIVE_TIMEOUT_S = 300.0

_stores: list[Store] = []
"""References that keep the rendezvous stores alive: freeing rank 0's store could shut down the TCPStore server."""


_job_factories: list[Callable[[], Job]] = []


def register_job_factory(factory: Callable[[], Job]) -> None:
    """Make `Job.from_environment` return `factory()` instead of reading RANK and WORLD_SIZE, as `gosgd run` needs."""
    _job_factories.append(factory)


@dataclass(frozen=True)
class Job:
    """A worker's view of the distributed job.

    Attributes:
        rank: rank of this worker. It is below `workers`, unless the worker joined the job later.
        workers: the initial number of workers, M.
        local_rank: index among the workers on this host.
        directory: the shared-memory directory through which the workers on this host find each other.
        supervised: whether a launcher owns and removes the directory. Otherwise the last worker removes it.
        hosts: the hosts of the job, or None on a single host.
        shard: this process's position within its worker, if the worker's model spans several processes.
        server: Python command-line arguments that start the parameter server in jobs without a launcher.
        clock: the wall clock, or this worker's simulated clock.
        collective_timeout: the timeout of a process group of all workers, or None for the default.
        checks: stops the job if a named check fails.
    """

    rank: int
    workers: int
    local_rank: int
    directory: ShmDirectory
    supervised: bool
    hosts: Hosts | None = None
    shard: Shard | None = None
    server: tuple[str, ...] = ("-m", "gosgd.gossip.communication.parameter_server.server_process")
    clock: Clock = WALL_CLOCK
    collective_timeout: timedelta | None = None
    checks: Checks = field(default_factory=Checks, compare=False)

    @classmethod
    def from_environment(cls, shard: Shard | None = None) -> Job:
        """Create the job from the environment variables of gosgd, torchrun or srun. Without them, it has one worker.

        Args:
            shard: this process's position in a sharded model. It then exchanges with the same shard of other replicas.

        Raises:
            UserError: the environment is incomplete, or the store at MASTER_ADDR cannot be reached.
            TimeoutError: a worker has not started, or the store does not answer.
        """
        if _job_factories and shard is None:
            return _job_factories[-1]()
        has_own_group = dist.is_initialized() and dist.get_world_size() != srun_tasks()  # a task may spawn processes
        if not has_own_group or os.environ.get("WORLD_SIZE"):
            join_launcher()
        rank, workers = _env_int("RANK", 0), _env_int("WORLD_SIZE", 1)
        num_shards = shard.count if shard else 1
        local_rank, replicas = _env_int("LOCAL_RANK", rank) // num_shards, workers // num_shards
        if SHM_DIR_ENV in os.environ:
            directory = ShmDirectory.open(os.environ[SHM_DIR_ENV])
            launcher_hosts = supervised_hosts(directory, rank // num_shards, shard.index if shard else 0)
            if shard and shard.index:
                directory = directory.shard_directory(shard.index)
            if launcher_hosts is not None:
                bind_nccl(launcher_hosts.address)
            return cls(
                rank // num_shards, replicas, local_rank, directory, supervised=True, hosts=launcher_hosts, shard=shard
            )
        if rank == 0:  # a worker that has a launcher leaves this to it
            warn_if_torch_is_untested()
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
        directory, hosts = _rendezvous(rank, workers, shard)
        is_multi_host = len(hosts.ranks) > 1
        bind_nccl(hosts.address)
        if not is_multi_host or dist.is_initialized():  # otherwise `process_group` knows whether gloo leaves the host
            bind_gloo(hosts.address)
        return cls(rank // num_shards, replicas, local_rank, directory, False, hosts if is_multi_host else None, shard)

    @property
    def local_ranks(self) -> Sequence[int]:
        """Ranks of the workers that started on this host."""
        return range(self.workers) if self.hosts is None else self.hosts.local_ranks

    @property
    def address(self) -> str:
        """The IP address at which this worker listens."""
        return LOOPBACK if self.hosts is None else self.hosts.address

    @property
    def spans_hosts(self) -> bool:
        """Whether workers may be on other hosts, real or simulated."""
        return self.hosts is not None or self.clock.has_links

    @property
    def elastic(self) -> bool:
        """Whether hosts may join and leave the job. Each host then has its own run directory."""
        return self.hosts is not None and self.hosts.elastic

    @property
    def is_large_simulation(self) -> bool:
        """Whether this is a simulation with so many workers that all-to-all communication would dominate CPU time."""
        return self.clock.simulated and self.workers > _LARGE_SIMULATION_WORKERS

    def check_addresses(self) -> None:
        """Stop a job whose hosts would send weights over a public address, unless the user allows it."""
        if self.hosts is not None:
            check_private(self.hosts.public_addresses, self.checks)

    def started_at(self) -> float:
        """Return the Unix time at which training started. The first worker to call this records the current time."""
        return self.directory.record_start_time(time.time())

    def abort(self) -> None:
        """Remove the shared-memory directory after a failure, unless a launcher is responsible for it."""
        if not self.supervised and self.rank == min(self.local_ranks):
            self.directory.remove()

    def device(self) -> torch.device:
        """The accelerator of this worker, or the CPU if the host has none; workers share accelerators if necessary."""
        if self.local_rank == 0 and (unusable_gpus := find_accelerators().unusable):
            _log.warning("not used: %s", unusable_gpus)
        return assign_device(self.local_rank, len(self.local_ranks))

    def store(self, name: str, own_replica: bool = False) -> Store:
        """A key-value store that all processes of the job share until they are restarted.

        Args:
            name: prefix of the keys.
            own_replica: whether to share the store only among the processes (FSDP or DDP ranks) of this worker.
        """
        if self.hosts is None or self.supervised or own_replica:  # a local file survives the failure of other hosts
            # Use a separate file per store, because a process killed during a write blocks all readers of that file.
            folder = Path(os.environ.get(REPLICA_DIR_ENV) or self.directory.top_level_directory().path)
            return _open_file_store(folder / f"store-{name}")
        # torchrun's store survives restarts, so a per-attempt prefix hides the addresses of dead workers.
        return PrefixStore(f"{_key_prefix(None)}/{name}", _stores[-1])

    def process_group(self, device: torch.device, own_replica: bool = False) -> None:
        """Initialize the default process group, with NCCL if every process has its own GPU and with gloo otherwise.

        NCCL does not support two ranks on one GPU.

        Args:
            own_replica: whether the group consists of the processes of this worker, not of the whole job.
        """
        shard = self.shard or Shard()
        rank, world_size = self.rank * shard.count + shard.index, self.workers * shard.count
        if own_replica:
            rank, world_size = shard.index, shard.count
        bind_gloo(LOOPBACK if own_replica else self.address)
        bind_nccl(self.address)
        if self.is_large_simulation:  # connect two workers only when they first communicate
            os.environ.setdefault("TORCH_GLOO_LAZY_INIT", "1")
        store = self.store(f"replica-{shard.start}" if own_replica else "group", own_replica)
        has_exclusive_gpu = self._has_own_gpu(device, store, rank, world_size)
        backend = dist.get_default_backend_for_device(device) if has_exclusive_gpu else "gloo"
        if has_exclusive_gpu and self.shard:  # multi-process workers also run collectives on CPU tensors
            backend = f"cpu:gloo,{device.type}:{backend}"
        dist.init_process_group(
            backend,
            store=store,
            device_id=device if has_exclusive_gpu else None,
            rank=rank,
            world_size=world_size,
            timeout=INTRA_WORKER_TIMEOUT
            if own_replica or self.workers == 1
            else self.collective_timeout or timedelta(seconds=COLLECTIVE_TIMEOUT_S),
        )

    def _has_own_gpu(self, device: torch.device, store: Store, rank: int, size: int) -> bool:
        """Return whether every process in the group has its own accelerator. All ranks get the same result."""
        device_id = f"{self.directory.host()}/{device}"
        if device.type == "cuda":
            device_id = str(torch.cuda.get_device_properties(device).uuid)
        store.set(f"device/{rank}", device_id)
        if device.type == "cpu":
            return False
        all_devices = {store.get(f"device/{peer_rank}") for peer_rank in range(size)}
        return len(all_devices) == size and not any(device_id.endswith(b"/cpu") for device_id in all_devices)


def _open_file_store(path: Path) -> Store:
    """Return a store that keeps working after a peer has removed the job's directory.

    `FileStore` reopens its file in every operation, even in its destructor, and retries for 300 s if the directory is
    missing. The descriptor is never closed, because process groups keep the store alive beyond its Python object.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    return FileStore(f"/proc/self/fd/{descriptor}")


def _env_int(name: str, default: int) -> int:
    value = whole_number(name)
    return default if value is None else value


def _key_prefix(shard: Shard | None) -> str:
    """Return a key prefix that keeps torchrun restarts and successive `Job` objects apart in the shared store."""
    exchange_id = f"{len(_stores)}.{shard.index}" if shard else str(len(_stores))
    return f"gosgd/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}/{exchange_id}"


def _rendezvous(rank: int, workers: int, shard: Shard | None) -> tuple[ShmDirectory, Hosts]:
    """Discover the job's hosts through torchrun's store, and create a shared-memory directory on each host."""
    locate_store(workers)
    signing_key = job_key()
    # torchrun's store is up before any worker starts. Otherwise rank 0 hosts the store and may start much later.
    timeout_s = RENDEZVOUS_TIMEOUT_S if _torchrun_hosts_store() else dist.constants.default_pg_timeout.total_seconds()
    with _warn_if_rendezvous_slow(rank, workers):
        try:
            store = _call_store(rank, timeout_s, partial(open_store, rank, workers))
        except TimeoutError:
            raise
        except (dist.DistError, OSError) as error:
            reason = str(error).partition("\n")[0]
            raise UserError(
                f"the rendezvous at {_master_address()} failed ({reason}); check MASTER_ADDR and MASTER_PORT"
            ) from None
        _stores.append(store)
        num_shards = shard.count if shard else 1
        address = host_address(os.environ["MASTER_ADDR"])
        discover_hosts = partial(
            group_by_host, store, signing_key, _key_prefix(shard), rank // num_shards, workers // num_shards, address
        )
        # Use a longer timeout than `group_by_host`, so that its error, which lists the missing workers, comes first.
        directory, hosts = _call_store(rank, 3 * RENDEZVOUS_TIMEOUT_S, discover_hosts)
    if not _torchrun_hosts_store():
        _leave_rendezvous(store, rank, workers)
    return directory, hosts


def _leave_rendezvous(store: Store, rank: int, workers: int) -> None:
    """Keep rank 0 here until all workers have read the store, which ends with it if it refuses the job next."""
    keys = [f"{_key_prefix(None)}/left/{other}" for other in range(workers)]
    store.set(keys[rank], "")
    if rank == 0:
        with contextlib.suppress(dist.DistStoreError):  # a worker has died, or runs another version of gosgd
            store.wait(keys, timedelta(seconds=_SLOW_RENDEZVOUS_S))


def locate_store(workers: int) -> str:
    """Check MASTER_ADDR and MASTER_PORT, and return the address that `open_store` will use."""
    if "MASTER_ADDR" not in os.environ or "MASTER_PORT" not in os.environ:
        raise UserError(
            f"got WORLD_SIZE={workers} without MASTER_ADDR and MASTER_PORT, expected the environment that torchrun"
            " sets; start the program with torchrun --nproc-per-node=N"
        )
    if _env_int("LOCAL_WORLD_SIZE", 0) == workers and not _torchrun_hosts_store():
        os.environ["MASTER_ADDR"] = LOOPBACK  # all workers are here; a later `init_process_group` shares our store
    return _master_address()


def open_store(rank: int, workers: int, waits: bool = True) -> Store:
    """Connect to the store at MASTER_ADDR. Without torchrun, rank 0 serves it, at that address only.

    Args:
        waits: whether a rank 0 that serves the store waits for all workers to connect.
    """
    host, port = os.environ["MASTER_ADDR"], _env_int("MASTER_PORT", 0)
    if not 0 < port < 1 << 16:
        raise UserError(f"got MASTER_PORT={port} in the environment, expected a port from 1 to 65535")
    options: dict[str, Any] = {"world_size": workers, "timeout": dist.constants.default_pg_timeout}
    options["wait_for_workers"] = waits
    if _torchrun_hosts_store():
        return TCPStore(host, port, **options)
    deadline = time.monotonic() + _NAME_TIMEOUT_S
    while not _resolves(host) and time.monotonic() < deadline:
        time.sleep(1.0)
    if rank == 0:
        return serve_store(address_towards(host), port, multi_tenant=True, **options)
    return TCPStore(resolve(host) if _resolves(host) else host, port, **options)  # torch waits longer for the name


def _resolves(host: str) -> bool:
    try:
        resolve(host)
    except UserError:
        return False
    return True


def _call_store[Result](rank: int, seconds: float, operation: Callable[[], Result]) -> Result:
    """Run a store operation with a timeout, because an unresponsive store or DNS resolver would block forever."""
    timeout_error = TimeoutError(
        f"worker {rank}: the store at {_master_address()} has not answered within {seconds:.0f} s; check that this"
        " host can resolve MASTER_ADDR, and that torchrun or worker 0, which hosts the rendezvous store, is running"
        " there"
    )
    return call_with_timeout(seconds, operation, timeout_error)


def _torchrun_hosts_store() -> bool:
    """Return whether the store belongs to torchrun, and so outlives worker 0."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def _master_address() -> str:
    return f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"


@contextlib.contextmanager
def _warn_if_rendezvous_slow(rank: int, workers: int) -> Iterator[None]:
    is_store_server = rank == 0 and not _torchrun_hosts_store()
    text = (
        f"worker {rank}: waiting at {_master_address()} for the others of {workers} workers,"
        " expected all to be started with"
    )
    text += f" the same WORLD_SIZE, MASTER_ADDR, MASTER_PORT and {SECRET_ENV}"
    if is_store_server:
        text += "; worker 0 cannot rejoin a running job alone: end the other workers and restart all"
    timer = threading.Timer(_SLOW_RENDEZVOUS_S, _log.warning, [text])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
