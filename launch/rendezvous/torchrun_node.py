"""Restarts failed workers individually under torchrun, which would otherwise kill all workers when one fails.

Local rank 0 acts as supervisor: it runs the node's workers as subprocesses, so torchrun never sees them fail. The other
torchrun processes wait for it and exit with the same code. There is one supervisor per node because some decisions
involve all local workers, such as which of several identical errors to show.
"""

import contextlib
import fcntl
import json
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TextIO

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.signed_records import Records
from gosgd.gossip.runtime.job import Job
from gosgd.launch.errors import FAILED, RunFailedError, report_error
from gosgd.launch.process_setup import LAUNCHER_SIGNALS, may_use_virtual_local_rank
from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.host_membership import HostMembership
from gosgd.launch.rendezvous.relay import StoreRelay
from gosgd.launch.rendezvous.tcp_store import StoreClient, StoreLostError
from gosgd.launch.supervisor.job_membership import JobMembership, Placement
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.utils.atomic_files import write_atomically

_PER_RANK_ENV_VARS = ("LOCAL_RANK", "CUDA_VISIBLE_DEVICES")
"""Environment variables that torchrun may set differently for each process on a node."""
_POLL_INTERVAL_S = 0.01
_PROCESS_START_TIMEOUT_S = 300.0


def node_ranks() -> range:
    """Return the global ranks that torchrun launched on this node."""
    first_rank = int(os.environ["RANK"]) - _true_local_rank()
    return range(first_rank, first_rank + int(os.environ["LOCAL_WORLD_SIZE"]))


def _true_local_rank() -> int:
    """Return the true local rank. With torchrun's `--virtual-local-rank`, LOCAL_RANK is 0 in every child."""
    if not may_use_virtual_local_rank():
        return int(os.environ["LOCAL_RANK"])
    log_folder = Path(os.environ.get("TORCHELASTIC_ERROR_FILE", "")).parent.name
    if log_folder.isdecimal():
        return int(log_folder)
    return int(os.environ["RANK"]) % int(os.environ["LOCAL_WORLD_SIZE"])  # assumes equal process counts on all nodes


def is_local_rank_zero() -> bool:
    """Return whether this is the node's first torchrun process, even under `--virtual-local-rank`."""
    return _true_local_rank() == 0


def _attempt_file(job: Job, name: str, rank: int) -> Path:
    """Return a per-rank file path that includes torchrun's PID and restart count, so stale files are never read."""
    return job.directory.path / f"{name}-{os.getppid()}-{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}-{rank}"


class TorchrunMembership(HostMembership):
    """Joins this node to a job using the ranks, GPUs and CPUs that torchrun assigned to it."""

    def __init__(self, plan: JobSpec, job: Job) -> None:
        relay = None
        if job.hosts is not None:
            client = StoreClient(Address(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
            relay = StoreRelay(client, partial(Records, key=job.hosts.key, prefix=f"{job.hosts.prefix}/supervisors"))
        super().__init__(plan, relay)
        self._torchrun_job = job
        # Mark the shared memory as not owned by this launcher, because another torchrun on this host may also use it.
        self._existing_shm_dir = job.directory
        self.ranks = node_ranks()
        self.servers = plan.method_traits.servers if 0 in self.ranks else 0
        self._placements: dict[int, Placement] = {}

    def can_restart_job(self) -> bool:
        return len(self.ranks) == self._plan.workers and self._runs_all_workers()

    def enter(self) -> ShmDirectory:
        """Wait for the node's other torchrun processes, then connect to the other hosts.

        Raises:
            RunFailedError: a local process did not start, or torchrun's store is unreachable.
        """
        if self._shm_dir is not None and len(self.ranks) == self._plan.workers:
            # All workers restart. torchrun's other processes only wait for this one, and need no shared memory.
            self._existing_shm_dir = None
            return super().enter()
        job = self._torchrun_job
        self._shm_dir = job.directory
        self._placements = {rank: self._wait_for_placement(rank) for rank in self.ranks[1:]}
        self._placements[job.rank] = _current_placement()
        if job.hosts is not None and self._relay is not None:
            try:
                self._relay.claim(lambda host_table: self.ranks)
            except StoreLostError as error:
                raise RunFailedError(
                    f"the connection to torchrun's store was lost before the workers started ({error})"
                ) from None
            job.hosts.mark_running()
            self._connect(job.directory, job.hosts.key, elastic=False, address=job.hosts.address)
        return job.directory

    def _wait_for_placement(self, rank: int) -> Placement:
        path = _attempt_file(self._torchrun_job, "child", rank)
        deadline = time.monotonic() + _PROCESS_START_TIMEOUT_S
        while not path.exists():
            if time.monotonic() > deadline:
                raise RunFailedError(
                    f"torchrun's process with rank {rank} has not started within {_PROCESS_START_TIMEOUT_S:.0f} s"
                )
            time.sleep(_POLL_INTERVAL_S)
        return Placement(*json.loads(path.read_text()))

    def placement(self, rank: int) -> Placement:
        """Return the GPUs and CPU affinity that torchrun assigned to this rank."""
        return self._placements[rank]

    def leave(self) -> list[int]:
        """Leave the job. Return the ranks of other nodes, one of which may write the final model."""
        remaining_ranks = super().leave()
        directory = self._plan.directory
        if directory.read_summary() is None:  # no results here, so assume that another node writes them
            return [rank for rank in range(self._plan.workers) if rank not in self.ranks]
        return remaining_ranks


def _current_placement() -> Placement:
    environment = {name: os.environ[name] for name in _PER_RANK_ENV_VARS if name in os.environ}
    return Placement(environment, sorted(os.sched_getaffinity(0)))


def supervise_node(plan: JobSpec, job: Job, supervise: Callable[[JobMembership], int]) -> int:
    """Supervise the node's workers from local rank 0, and return the exit code that all local ranks will use."""
    with contextlib.ExitStack() as stack:

        def lock_and_write(temp_path: Path) -> TextIO:
            file = stack.enter_context(temp_path.open("w"))
            fcntl.lockf(file, fcntl.LOCK_EX)
            print(os.getpid(), file=file, flush=True)
            return file

        path = _attempt_file(job, "supervisor", job.rank)
        file = write_atomically(path, lock_and_write, flush=False, create_folder=False)
        try:
            exit_code = supervise(TorchrunMembership(plan, job))
        except Exception as error:
            exit_code = report_error(error)
        print(exit_code, file=file, flush=True)
    return exit_code


def wait_for_supervisor(job: Job) -> int:
    """Wait for local rank 0, which runs all the node's workers, forwarding signals to it. Return its exit code."""
    path = _attempt_file(job, "supervisor", node_ranks()[0])
    while not path.exists():  # no timeout needed: if local rank 0 fails, torchrun kills this process
        if not job.directory.path.exists():
            return FAILED
        time.sleep(_POLL_INTERVAL_S)
    with path.open() as file:  # an open file stays readable after the shared-memory directory is removed
        _forward_signals_to(int(file.readline()))
        placement = json.dumps(_current_placement())
        write_atomically(
            _attempt_file(job, "child", job.rank), lambda temp_path: temp_path.write_text(placement), flush=False
        )
        job.directory.release()
        fcntl.lockf(file, fcntl.LOCK_SH)
        return int(file.readline() or FAILED)


def _forward_signals_to(supervisor_pid: int) -> None:
    def forward_signal(signum: int, frame: FrameType | None) -> None:
        # Forward only the first signal, because a second one makes the supervisor kill workers before they checkpoint.
        for stop_signal in LAUNCHER_SIGNALS:
            signal.signal(stop_signal, signal.SIG_IGN)
        with contextlib.suppress(ProcessLookupError):
            os.kill(supervisor_pid, signum)

    for signum in LAUNCHER_SIGNALS:
        if signal.getsignal(signum) is not signal.SIG_IGN:  # keep ignored signals ignored, e.g. under nohup
            signal.signal(signum, forward_signal)
