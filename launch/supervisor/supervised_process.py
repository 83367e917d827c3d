"""Starts, polls and signals a worker or parameter server process, and manages its log files."""

import contextlib
import os
import signal
import time
from pathlib import Path

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import SHM_DIR_ENV
from gosgd.launch.process_setup import GRACE_PERIOD_ENV, SUPERVISOR_ENV
from gosgd.launch.supervisor.fork_server import ForkServer, ProcessSpec
from gosgd.launch.supervisor.job_membership import Placement
from gosgd.launch.supervisor.job_spec import Command, JobSpec, RestartFallback
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.guarded_folders import check_folder_of

_KILL_TIMEOUT_S = 5.0
_LOG_TAIL_BYTES = 1 << 20  # only the end of a log is read, because the whole log may not fit in memory

ATTEMPT_ENV = "GOSGD_ATTEMPT"  # the number of times that the supervisor has restarted the worker
STABLE_UPTIME_S = 60.0
_MAX_BACKOFF_S = 8.0


class RestartPolicy:
    """Tracks one process's failures, allowing up to `restarts` consecutive restarts.

    Only consecutive failures count, because a long job on preemptible machines may lose its workers many times. The
    count resets if the process ran for a minute and training got further than at any earlier failure. Requiring
    progress keeps user code that always fails at the same step from being restarted forever.
    """

    def __init__(self, restarts: int) -> None:
        self._restarts = restarts
        self._failure_count = 0
        self._start_time = 0.0
        self._max_failure_step = -1

    def started(self, now: float) -> None:
        """Record the process's start time, from `time.monotonic()`."""
        self._start_time = now

    def failed(self, now: float, step: int, killed_in_training: bool = False) -> float | None:
        """Record a failure of the process.

        Args:
            killed_in_training: whether a signal killed the process after it had taken steps. This skips the backoff,
                which is meant for transient problems such as a busy file system.

        Returns:
            Seconds until the restart: 0 at first, then 1, 2, 4, 8, 8 ...; None if no restart is left.
        """
        if now - self._start_time >= STABLE_UPTIME_S and step > self._max_failure_step:
            self._failure_count = 0
        self._max_failure_step = max(self._max_failure_step, step)
        self._failure_count += 1
        if self._failure_count > self._restarts:
            return None
        if self._failure_count == 1 or killed_in_training:
            return 0.0
        return min(_MAX_BACKOFF_S, 2.0 ** min(self._failure_count - 2, 10))

    @property
    def restart_label(self) -> str:
        """The restart count for messages, such as `restart 1 of 3`."""
        return f"restart {self._failure_count} of {self._restarts}"


class ProcessLogs:
    """Creates new log files each time a process is (re)started: `logs/{worker-K,server}/attempt-N/{stdout,stderr}.log`.

    Output goes to the null device if the files cannot be created.
    """

    def __init__(self, folder: Path, name: str) -> None:
        # Number the new log folder after the highest existing one. Counting folders would fail if some were deleted.
        attempts = [path.name.removeprefix("attempt-") for path in (folder / name).glob("attempt-*")]
        attempt = max((int(number) for number in attempts if number.isdecimal()), default=-1) + 1
        self.folder = folder / name / f"attempt-{attempt}"
        self.stdout = self.folder / "stdout.log"
        self.stderr = self.folder / "stderr.log"
        try:
            check_folder_of(self.folder)
            self.folder.mkdir(parents=True)
            for path in (self.stdout, self.stderr):
                path.touch()
        except OSError:  # a full disk must not stop training
            self.stdout = Path(os.devnull)
            self.stderr = Path(os.devnull)

    def errors(self) -> list[str]:
        """Return the last lines that the process wrote to stderr."""
        if not self.stderr.exists():
            return []
        with self.stderr.open("rb") as file:
            file.seek(max(0, self.stderr.stat().st_size - _LOG_TAIL_BYTES))
            text = file.read().decode(errors="replace")
        return [line for line in text.splitlines() if line.strip()]


class WorkerProcess:
    """A handle to a worker or parameter server process that persists across restarts.

    Args:
        rank: the worker's rank, or None for the parameter server.
        placement: the worker's devices and CPUs. By default its local rank equals its rank.
    """

    def __init__(
        self,
        rank: int | None,
        plan: JobSpec,
        job: ShmDirectory,
        fork_server: ForkServer,
        placement: Placement | None = None,
    ) -> None:
        self.rank = rank
        self._placement = placement or Placement({})
        self._plan = plan
        self._shm_dir = job
        self._fork_server = fork_server
        self.restart_policy = RestartPolicy(plan.limits.restarts)
        self.name = "the server" if rank is None else f"worker {rank}"
        self.attempt = -1  # number of restarts, or -1 before the first start
        self.due = 0.0  # monotonic time of the next scheduled start
        self.done = False  # True once the process will not be started again
        self.began = 0.0  # Unix timestamp of the last start
        self.logs: ProcessLogs | None = None
        self.pid: int | None = None  # None unless the process is running
        self.fallback: RestartFallback | None = None  # extra command-line arguments to avoid repeating a failure
        self.failure_cause = ""  # diagnosis of the last crash, such as out of memory; empty if unknown

    @property
    def running(self) -> bool:
        """Whether the process was alive at the last `poll`."""
        return self.pid is not None

    def reassign(self, plan: JobSpec, job: ShmDirectory, start_time: float) -> None:
        """Schedule this worker to start at `start_time` with a new plan and shared memory, for a full job restart."""
        self._plan = plan
        self._shm_dir = job
        self.due = start_time
        self.done = False
        self.pid = None

    def start(self) -> None:
        """Start the process in a new session, with new log files."""
        directory = self._plan.directory
        name = "server" if self.rank is None else f"worker-{self.rank}"
        self.attempt += 1
        self.began = time.time()
        self.logs = ProcessLogs(directory.logs, name)
        module, arguments = self._build_command()
        spec = ProcessSpec(f"gosgd-{name}", module, arguments, self._environment(), self.logs.stdout, self.logs.stderr)
        self.pid = self._fork_server.start(spec)
        if self._placement.cpu_affinity:
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(self.pid, self._placement.cpu_affinity)
        self.restart_policy.started(time.monotonic())
        with contextlib.suppress(OSError):  # a full disk must not stop training
            path = directory.pid_file(self.rank)
            write_atomically(path, lambda temp_path: temp_path.write_text(f"{self.pid}\n"), flush=False)

    def _build_command(self) -> Command:
        if self.rank is None:
            return Command(
                "gosgd.launch.workers.server_main", [str(self._plan.directory.path), str(self._shm_dir.path)]
            )
        return self._plan.worker_command([] if self.fallback is None else self.fallback.arguments)

    def _environment(self) -> dict[str, str]:
        limits = self._plan.limits
        environment = {
            "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(limits.threads)),
            "MKL_NUM_THREADS": os.environ.get("MKL_NUM_THREADS", str(limits.threads)),
            SHM_DIR_ENV: str(self._shm_dir.path),
            SUPERVISOR_ENV: str(os.getpid()),
            GRACE_PERIOD_ENV: str(limits.grace_s),
            ATTEMPT_ENV: str(self.attempt),
        }
        if self.rank is not None:
            environment["RANK"] = str(self.rank)
            environment["LOCAL_RANK"] = str(self.rank)
            environment["WORLD_SIZE"] = str(self._plan.workers)
        return {**self._plan.environment, **environment, **self._placement.environment}

    def poll(self) -> int | None:
        """If the process has exited, kill its DataLoader workers and return its exit code (negative for a signal)."""
        if self.pid is None or os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return None
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)  # kill the group before reaping, while the PID cannot be reused
        exit_code = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        self.pid = None
        with contextlib.suppress(OSError):
            self._plan.directory.pid_file(self.rank).unlink(missing_ok=True)
        return exit_code

    def terminate(self) -> None:
        """Request a graceful shutdown. DataLoader workers are not signaled, because the current step needs them."""
        if self.pid is not None:
            os.kill(self.pid, signal.SIGTERM)
            os.kill(self.pid, signal.SIGCONT)  # a suspended process cannot handle SIGTERM

    def kill(self, wait: bool = True) -> None:
        """Send SIGKILL to the process and its DataLoader workers, and optionally wait for the process to exit."""
        if self.pid is None:
            return
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        deadline = time.monotonic() + _KILL_TIMEOUT_S
        while wait and self.poll() is None and self.running and time.monotonic() < deadline:
            time.sleep(0.01)

    def output(self) -> list[str]:
        """Return the last lines of stderr since the process was last started."""
        return [] if self.logs is None else self.logs.errors()
