"""Passes the event queue from process to process, so that exactly one worker acts at a time.

The queue lies in a folder of the job directory that is named after the worker whose turn it is. Passing the turn is one
atomic rename, and so is taking it from a killed or paused worker. A lock would not do, because it cannot be taken from
a paused process. If that process continues, its folder is gone, so it cannot overwrite the queue with an outdated one.

    turn-R-G/queue     the pickled queue, during the turn of rank R and generation G
    R-G.bell, R-G.pid  a named pipe that wakes this worker, and its process id
    waiting/R-G        asks for a turn, for a worker that was restarted or skipped
"""

# Every step passes a turn, and pathlib would take as long as the system calls.
# ruff: noqa: PTH104, PTH105, PTH123, PTH208

from __future__ import annotations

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
from gosgd.gossip.simulation.event_queue import EventQueue, Process
from gosgd.utils.atomic_files import write_text_in_job

_log = logging.getLogger("gosgd")
_POLL_S = 0.25
_LONGEST_POLL_S = 10.0
PAUSE_S = 20.0
"""Time for which the others wait for a process that a signal or a debugger has stopped. A slow one has no limit."""
_START_S = 300.0
"""Time for which they wait for a worker that is still starting."""
_NOBODY = "nobody"


def _name(process: Process | None) -> str:
    return _NOBODY if process is None else "{}-{}".format(*process)


def _process(name: str) -> Process:
    rank, generation = name.split("-")
    return int(rank), int(generation)


class Turns:
    """One worker's access to the event queue.

    Args:
        initial: the queue with which the job begins, unless another worker has already created it.
    """

    def __init__(self, directory: ShmDirectory, view: JobView, me: Process, initial: EventQueue) -> None:
        self._directory = directory
        self._view = view
        self._worker_id = me
        self._name = _name(me)
        self._folder = directory.path / "turns"
        self._waiting = self._folder / "waiting"
        self._own = f"{self._folder}/turn-{self._name}"
        self._file = f"{self._own}/queue"
        self._draft = f"{self._own}/{self._name}"
        # One worker is enough to notice a failure, so the higher ranks sleep longer. A restarted one has to ask for its
        # first turn.
        rank, generation = me
        self._poll_s = _POLL_S if generation else min(_POLL_S * max(1, rank - 2), _LONGEST_POLL_S)
        if not self._folder.exists():
            self._create(initial)
        bell = self._folder / f"{self._name}.bell"
        os.mkfifo(bell, 0o600)
        self._bell = os.open(bell, os.O_RDWR | os.O_NONBLOCK)
        os.write(self._bell, b"!")  # the turn may have come before the bell existed
        self._poll = select.poll()
        self._poll.register(self._bell, select.POLLIN)
        write_text_in_job(self._folder / f"{self._name}.pid", str(os.getpid()))

    def _create(self, queue: EventQueue) -> None:
        draft = self._folder.with_name(f".turns-{self._name}")
        first = draft / f"turn-{_name(queue.pop())}"
        first.mkdir(parents=True)
        (first / "queue").write_bytes(pickle.dumps(queue))
        (draft / self._waiting.name).mkdir()
        try:
            draft.rename(self._folder)
        except OSError:  # another worker was first
            shutil.rmtree(draft)

    def pass_on(self, queue: EventQueue) -> None:
        """End this worker's turn. It gets another one if it has entered itself in the queue."""
        following = _name(queue.pop())
        # The own folder is missing if the turn was taken away, and the bell if the next worker is still starting.
        with contextlib.suppress(FileNotFoundError):
            with open(self._draft, "wb", buffering=0) as draft:
                draft.write(pickle.dumps(queue))
            os.replace(self._draft, self._file)
            os.rename(self._own, f"{self._folder}/turn-{following}")
            bell = os.open(f"{self._folder}/{following}.bell", os.O_RDWR | os.O_NONBLOCK)
            os.write(bell, b"!")
            os.close(bell)

    def wait(self) -> EventQueue:
        """Wait for this worker's turn, and return the queue."""
        # Polls are counted instead of seconds, so that suspending the whole job (Ctrl-Z) skips nobody.
        suspect, polls, poll_s = None, 0, self._poll_s
        while True:
            if rang := self._poll.poll(1000 * poll_s):
                os.read(self._bell, 64)
            if (queue := self._read()) is not None:
                return queue
            if rang:
                continue
            (self._waiting / self._name).touch()
            for turn in self._folder.glob("turn-*"):
                holder = turn.name.removeprefix("turn-")
                patience_s = self._patience_with(holder)
                polls = polls + 1 if suspect == (holder, patience_s) else 0
                suspect = holder, patience_s
                poll_s = self._poll_s if patience_s in (None, _START_S) else _POLL_S
                if patience_s is not None and polls * poll_s >= patience_s:
                    self._take_from(turn, holder)

    def _read(self) -> EventQueue | None:
        """Return the queue if it is this worker's turn, and add the workers that are waiting outside of it."""
        try:
            with open(self._file, "rb", buffering=0) as file:
                queue: EventQueue = pickle.loads(file.read())
        except FileNotFoundError:
            return None
        for request in os.listdir(self._waiting):
            (self._waiting / request).unlink(missing_ok=True)
            process = _process(request)
            if process != self._worker_id and process not in queue:
                queue.wait_until(process, queue.network.now)
        return queue

    def _patience_with(self, holder: str) -> float | None:
        """Return the seconds after which a worker in its current state loses its turn, or None if it is running."""
        if holder == _NOBODY:
            return 0.0
        member = WorkerId(*_process(holder))
        if not self._view.has_joined(member.rank):
            return 0.0 if self._directory.given_up(member.rank) else _START_S
        is_dead = self._view.dead(member)
        # A worker that leaves the job counts as dead shortly before it passes its last turn, so its process decides.
        if is_dead and not self._view.status(member).gone:
            return 0.0
        try:
            pid = (self._folder / f"{holder}.pid").read_text()
            state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        except (FileNotFoundError, ProcessLookupError):
            return 0.0 if is_dead else _START_S
        if state == "Z":  # it has exited, but the supervisor has not reaped it yet
            return 0.0
        return PAUSE_S if state in ("T", "t") else None

    def _take_from(self, turn: Path, holder: str) -> None:
        """Pass the turn on in place of its holder, unless another worker is faster."""
        (self._waiting / holder).unlink(missing_ok=True)
        try:
            turn.rename(self._own)
        except FileNotFoundError:
            return
        if (queue := self._read()) is None:
            return
        if holder != _NOBODY:
            skipped = _process(holder)
            queue.skipped.setdefault(skipped, self._view.position() // self._directory.founders)
            _log.warning(
                "simulated time continues without worker %d, which has failed, is suspended or has not started, so"
                " this run is not reproducible",
                skipped[0],
            )
        if self._worker_id not in queue:
            queue.wait_until(self._worker_id, queue.network.now)
        self.pass_on(queue)

    def close(self) -> None:
        """Close the bell."""
        os.close(self._bell)
