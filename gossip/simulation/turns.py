"""Passes the event queue from process to process, so that exactly one worker acts at a time.

The queue is stored in a shared-memory folder named after the worker whose turn it is. Passing the turn, or taking it
from a killed or suspended worker, is one atomic rename. A lock could not be taken from a suspended process. If that
process resumes, its folder no longer exists, so it cannot overwrite the queue with a stale copy.

    turn-R-G/queue     the pickled queue, during the turn of rank R with restart count G
    R-G.bell, R-G.pid  a named pipe that wakes this worker, and its process id
    waiting/R-G        a restarted or skipped worker's request to rejoin the queue
"""

# This code runs in every step, and pathlib's overhead would be as large as the system calls themselves.
# ruff: noqa: PTH104, PTH105, PTH123, PTH208

import contextlib
import logging
import os
import pickle
import select
import shutil
from pathlib import Path

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.simulation.event_queue import EventQueue, WorkerKey
from gosgd.utils.atomic_files import write_shm_text

_log = logging.getLogger("gosgd")
_POLL_S = 0.25
_MAX_POLL_S = 10.0
SUSPEND_TIMEOUT_S = 20.0
"""Seconds until the simulation continues without a worker paused by a signal or debugger. Slow workers are exempt."""
_STARTUP_TIMEOUT_S = 300.0
_NO_HOLDER = "nobody"


def _format_worker_key(worker: WorkerKey | None) -> str:
    return _NO_HOLDER if worker is None else "{}-{}".format(*worker)


def _parse_worker_key(name: str) -> WorkerKey:
    rank, generation = name.split("-")
    return int(rank), int(generation)


class TurnScheduler:
    """Lets worker processes run one at a time, in order of simulated time, by passing an event queue between them.

    The first worker to start creates the shared queue from `initial`.
    """

    def __init__(self, directory: ShmDirectory, view: JobView, me: WorkerKey, initial: EventQueue) -> None:
        self._shm_directory = directory
        self._view = view
        self._worker_id = me
        self._name = _format_worker_key(me)
        self._turns_dir = directory.path / "turns"
        self._rejoin_requests_dir = self._turns_dir / "waiting"
        self._turn_dir = f"{self._turns_dir}/turn-{self._name}"
        self._file = f"{self._turn_dir}/queue"
        self._temp_file = f"{self._turn_dir}/{self._name}"
        # Waiting workers poll to see if the running worker has died. One is enough, so higher ranks poll less often.
        # A restarted worker polls at the full rate, because its polls also ask the others to schedule it again.
        rank, generation = me
        self._poll_s = _POLL_S if generation else min(_POLL_S * max(1, rank - 2), _MAX_POLL_S)
        if not self._turns_dir.exists():
            self._create_queue_dir(initial)
        wakeup_pipe = self._turns_dir / f"{self._name}.bell"
        os.mkfifo(wakeup_pipe, 0o600)
        self._wakeup_fd = os.open(wakeup_pipe, os.O_RDWR | os.O_NONBLOCK)
        os.write(self._wakeup_fd, b"!")  # wake this worker once, in case a peer tried to before the pipe existed
        self._poller = select.poll()
        self._poller.register(self._wakeup_fd, select.POLLIN)
        write_shm_text(self._turns_dir / f"{self._name}.pid", str(os.getpid()))

    def _create_queue_dir(self, queue: EventQueue) -> None:
        temp_dir = self._turns_dir.with_name(f".turns-{self._name}")
        first_turn_dir = temp_dir / f"turn-{_format_worker_key(queue.pop())}"
        first_turn_dir.mkdir(parents=True)
        (first_turn_dir / "queue").write_bytes(pickle.dumps(queue))
        (temp_dir / self._rejoin_requests_dir.name).mkdir()
        try:
            temp_dir.rename(self._turns_dir)
        except OSError:  # another worker has already created the queue
            shutil.rmtree(temp_dir)

    def pass_turn(self, queue: EventQueue) -> None:
        """Let the worker with the earliest event run next. The caller must add itself to `queue` first to run again."""
        next_worker = _format_worker_key(queue.pop())
        # Files are missing if a peer has timed this worker out, or if the next worker has not started. Both are safe.
        with contextlib.suppress(FileNotFoundError):
            with open(self._temp_file, "wb", buffering=0) as temp_file:
                temp_file.write(pickle.dumps(queue))
            os.replace(self._temp_file, self._file)
            os.rename(self._turn_dir, f"{self._turns_dir}/turn-{next_worker}")
            wakeup_pipe = os.open(f"{self._turns_dir}/{next_worker}.bell", os.O_RDWR | os.O_NONBLOCK)
            os.write(wakeup_pipe, b"!")
            os.close(wakeup_pipe)

    def wait(self) -> EventQueue:
        """Block until this worker is the next to run in simulated time, and return the shared event queue."""
        # Count polls instead of wall time, so that suspending the whole job (Ctrl-Z) does not trigger timeouts.
        last_holder_state, num_polls, poll_s = None, 0, self._poll_s
        while True:
            if was_woken := self._poller.poll(1000 * poll_s):
                os.read(self._wakeup_fd, 64)
            if (queue := self._load_queue()) is not None:
                return queue
            if was_woken:
                continue
            (self._rejoin_requests_dir / self._name).touch()
            for turn_dir in self._turns_dir.glob("turn-*"):
                holder = turn_dir.name.removeprefix("turn-")
                timeout_s = self._turn_timeout(holder)
                num_polls = num_polls + 1 if last_holder_state == (holder, timeout_s) else 0
                last_holder_state = holder, timeout_s
                poll_s = self._poll_s if timeout_s in (None, _STARTUP_TIMEOUT_S) else _POLL_S
                if timeout_s is not None and num_polls * poll_s >= timeout_s:
                    self._revoke_turn(turn_dir, holder)

    def _load_queue(self) -> EventQueue | None:
        """Read the event queue and add restarted or timed-out workers to it. Return None while another worker runs."""
        try:
            with open(self._file, "rb", buffering=0) as file:
                queue: EventQueue = pickle.loads(file.read())
        except FileNotFoundError:
            return None
        for request in os.listdir(self._rejoin_requests_dir):
            (self._rejoin_requests_dir / request).unlink(missing_ok=True)
            worker = _parse_worker_key(request)
            if worker != self._worker_id and worker not in queue:
                queue.wait_until(worker, queue.network.now)
        return queue

    def _turn_timeout(self, holder: str) -> float | None:
        """Return the seconds after which the simulation continues without `holder`, the worker that all others await.

        Returns 0 if that worker is dead, and None (no timeout) if its process is running normally.
        """
        if holder == _NO_HOLDER:
            return 0.0
        worker_id = WorkerId(*_parse_worker_key(holder))
        if not self._view.has_joined(worker_id.rank):
            return 0.0 if self._shm_directory.given_up(worker_id.rank) else _STARTUP_TIMEOUT_S
        is_dead = self._view.dead(worker_id)
        # `dead` is also true during a clean exit (`gone`), but such a worker will still wake the next one itself.
        if is_dead and not self._view.status(worker_id).gone:
            return 0.0
        try:
            pid = (self._turns_dir / f"{holder}.pid").read_text()
            process_state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        except FileNotFoundError, ProcessLookupError:
            return 0.0 if is_dead else _STARTUP_TIMEOUT_S
        if process_state == "Z":  # zombie: the process has exited but has not been reaped yet
            return 0.0
        return SUSPEND_TIMEOUT_S if process_state in ("T", "t") else None

    def _revoke_turn(self, turn_dir: Path, holder: str) -> None:
        """Skip the unresponsive worker `holder` and let the next worker run, unless a peer has already done so."""
        (self._rejoin_requests_dir / holder).unlink(missing_ok=True)
        try:
            turn_dir.rename(self._turn_dir)
        except FileNotFoundError:
            return
        if (queue := self._load_queue()) is None:
            return
        if holder != _NO_HOLDER:
            skipped_worker = _parse_worker_key(holder)
            queue.skipped.setdefault(skipped_worker, self._view.position() // self._shm_directory.founders)
            _log.warning(
                "simulated time continues without worker %d, which has failed, is suspended or has not started, so"
                " this run is not reproducible",
                skipped_worker[0],
            )
        if self._worker_id not in queue:
            queue.wait_until(self._worker_id, queue.network.now)
        self.pass_turn(queue)

    def close(self) -> None:
        os.close(self._wakeup_fd)
