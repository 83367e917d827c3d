"""Decides by the wall clock after which steps a worker saves a checkpoint, for `run.checkpoint_every: auto`."""

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator
from functools import cached_property

from torch.distributed import Store

from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.lifecycle.checkpoint_rounds import CheckpointRounds
from gosgd.gossip.runtime.lifecycle.stop_barrier import StopBarrier
from gosgd.trainers.checkpoints.selection import Checkpoints
from gosgd.utils.save_interval import save_interval_s

_log = logging.getLogger("gosgd")

FIRST_CHECKPOINT_S = 45.0
"""Seconds of training until the first checkpoint, which is about a minute after the start of most jobs."""
SHORTEST_INTERVAL_S = 60.0
_AGREEMENT_TIMEOUT_S = 10.0


class CheckpointTimer:
    """Times the checkpoints of one worker. Between two of them, it only reads the clock.

    Workers that resume together must save the same step. Each counts itself in the job's store once its own time has
    come, so the worker with the slowest disk sets the interval. The last one makes all meet at a `StopBarrier`.
    Asynchronous workers never wait: when one saves, the others do so after their current step.

    Args:
        is_stopping: returns whether the job has received a stop signal, after which the final checkpoint comes anyway.
    """

    def __init__(self, exchange: Exchange, files: Checkpoints, is_stopping: Callable[[], bool]) -> None:
        self._exchange, self._files, self._is_stopping = exchange, files, is_stopping
        self._since = math.inf
        self._pause_s = self._last_pause_s = 0.0
        self._checkpoints = 0
        self._barrier: StopBarrier | None = None
        self._agreements = 0
        traits = exchange.traits
        self._follows_peers = traits.rejoins and not traits.steps_together
        self._rounds = CheckpointRounds(exchange.job.directory)
        self._round = 0

    def start(self) -> None:
        """Call this before the first step."""
        self._round = self._rounds.newest()
        self._since = time.monotonic()

    def is_due(self) -> bool:
        """Return whether to save the step that has just ended. Call this once after each step."""
        if self._barrier is not None:
            with self.pausing():
                return self._has_reached_agreed_step(self._barrier)
        if self._follows_peers and not self._files.is_writing:
            return self._has_round_begun()
        if self._files.is_writing or time.monotonic() - self._since < self._interval_s():
            return False
        if self._exchange.resumption.together <= 1:
            return True
        with contextlib.suppress(RuntimeError):  # training itself does not need the store
            self._announce_readiness()
        return False

    @contextlib.contextmanager
    def pausing(self) -> Iterator[None]:
        """Count the time in this context as the cost of the current checkpoint."""
        start_time = time.monotonic()
        yield
        self._pause_s += time.monotonic() - start_time

    def restart(self) -> None:
        """Begin the next interval, after a checkpoint."""
        self._since = time.monotonic()
        self._last_pause_s, self._pause_s = self._pause_s, 0.0
        self._checkpoints += 1

    def close(self) -> None:
        if self._barrier is not None:
            self._barrier.close()
            self._barrier = None

    def _has_round_begun(self) -> bool:
        newest = self._rounds.newest()
        if newest == self._round and time.monotonic() - self._since >= self._interval_s():
            newest += 1
            self._rounds.begin(newest)
        has_begun, self._round = newest != self._round, newest
        return has_begun

    def _interval_s(self) -> float:
        if not self._checkpoints:
            return FIRST_CHECKPOINT_S
        traits, job = self._exchange.traits, self._exchange.job
        pauses = 1
        if traits.steps_together and not traits.collective:
            # All workers wait for each one's checkpoints, and any of them can resume the job. So they take turns.
            pauses = job.workers if self._checkpoints > 1 else 1 + job.rank % job.workers
        return save_interval_s(pauses * self._last_pause_s, self._files.write_s, SHORTEST_INTERVAL_S)

    @cached_property
    def _store(self) -> Store:
        return self._exchange.job.store("checkpoints")

    def _announce_readiness(self) -> None:
        job = self._exchange.job
        self._agreements += 1
        prefix = f"{self._agreements}/"
        self._barrier = StopBarrier(self._store, job.rank, job.workers, _AGREEMENT_TIMEOUT_S, prefix)
        self._barrier.begin(self._exchange.steps + 1)
        if self._store.add(f"{prefix}ready", 1) == job.workers:
            self._barrier.request()

    def _has_reached_agreed_step(self, barrier: StopBarrier) -> bool:
        try:
            if barrier.begin(self._exchange.steps + 1, gives_up=self._is_stopping):
                return False
        except TimeoutError:
            _log.info("the workers have not agreed on the step of a checkpoint, and try again")
            self.close()
            return False
        self.close()
        return True
