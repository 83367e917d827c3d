"""Notices stop signals even while the training thread is blocked, and turns the grace period into a deadline."""

import contextlib
import logging
import math
import os
import select
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from types import FrameType

from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.utils.kill_timeouts import launcher_settings, likely_grace_s
from gosgd.utils.stop_signals import STOP_SIGNALS, handle_stop_signals

_log = logging.getLogger("gosgd")
_POLL_S = 0.5
_END_OF_WATCH = b"\0"  # no signal has this number
_SHARE_BEFORE_CHECKPOINT = 1 / 6
"""The part of the grace period in which a running evaluation or transfer may finish."""
_SHARE_AFTER_CHECKPOINT = 1 / 3
"""The final average gets this part of what remains. The rest is for writing the final model and the logs."""
_SHARE_BEFORE_KILL = 2 / 3
"""A worker without a checkpoint says what is at stake after this part of the grace period."""
_SHARE_OF_STEP = 1 / 3
"""Longer synchronous steps are a risk, because the workers may need two of them to stop at the same one."""

# A signal to a forked DataLoader worker must not stop its parent.
os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))


class StopRequest:
    """Whether and until when a worker has to stop. A signal to any synchronous worker sets the deadline of all.

    Attributes:
        interrupted: whether this worker itself has to stop.
        policy: decides before which step it stops.
    """

    def __init__(self, exchange: Exchange, grace_s: float) -> None:
        job = exchange.job
        self.interrupted = False
        self.policy = exchange.coordination.stopping(lambda: self.interrupted, grace_s)
        self.grace_s = grace_s
        self._likely_grace_s = likely_grace_s(grace_s)
        self._shard = job.shard or Shard()
        self._deadline = exchange.transport.deadline
        self._deadline.has_checkpoints = True
        self._requested_at = self._step_began_at = math.inf
        self._saved_at: float | None = None
        has_blocking_steps = exchange.traits.steps_together and job.workers > 1 and not job.clock.simulated
        self._warns = has_blocking_steps and job.local_rank == self._shard.index == 0
        # A checkpoint also waits for overlapped exchanges, which may take as long as the steps that hide them.
        self._overlapped_steps_s: deque[float] = deque(maxlen=exchange.options.exchange_delay() if job.hosts else 0)
        self._overlap_s = 0.0

    @contextlib.contextmanager
    def watching(self, while_stopping: Callable[[bool], None]) -> Iterator[None]:
        """Watch for stop signals in a thread. After one, keep telling `while_stopping` whether a kill is near.

        Python runs no signal handler during a collective, but it writes to the wakeup pipe at once.
        """
        handle_stop_signals(self.interrupt)
        reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        previous_writer = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        threading.Thread(target=self._watch, args=(reader, while_stopping), name="gosgd-signals", daemon=True).start()
        try:
            yield
        finally:
            signal.set_wakeup_fd(previous_writer)
            os.write(writer, _END_OF_WATCH)
            os.close(writer)

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        self._receive(number)
        if self._deadline.interrupts_python:
            self._deadline.check()

    def checkpoint_is_saved(self) -> None:
        self._saved_at = time.monotonic()
        self._update_deadline()

    def step_begins(self) -> None:
        self._step_began_at = time.monotonic()

    def step_ends(self) -> None:
        began_at, self._step_began_at = self._step_began_at, math.inf
        if began_at < math.inf:
            self._overlapped_steps_s.append(time.monotonic() - began_at)
            self._overlap_s = sum(self._overlapped_steps_s)

    def _receive(self, number: int) -> None:
        self.interrupted = True
        self._start_grace_period()
        for pid in self._shard.others:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def _start_grace_period(self) -> None:
        self._requested_at = min(self._requested_at, time.monotonic())
        self._update_deadline()

    def _update_deadline(self) -> None:
        if self._saved_at is None:
            self._deadline.at = self._requested_at + _SHARE_BEFORE_CHECKPOINT * self._likely_grace_s
        else:
            used_s = max(0.0, self._saved_at - self._requested_at)
            self._deadline.at = self._requested_at + used_s + _SHARE_AFTER_CHECKPOINT * (self.grace_s - used_s)

    def _watch(self, reader: int, while_stopping: Callable[[bool], None]) -> None:
        poller = select.poll()
        poller.register(reader, select.POLLIN)
        while True:
            numbers = os.read(reader, 256) if poller.poll(1e3 * _POLL_S) else b""  # one byte per signal
            if _END_OF_WATCH in numbers:
                break
            for number in set(numbers).intersection(STOP_SIGNALS):
                if not self.interrupted:
                    self._receive(number)
            self._warn_about_long_step()
            if self.policy.poll():
                self._start_grace_period()
                while_stopping(time.monotonic() - self._requested_at > _SHARE_BEFORE_KILL * self._likely_grace_s)
            if not numbers and self._deadline.interrupts_python and self._deadline.has_passed:
                # Only a signal handler can raise `Cancelled` in the training thread.
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR2)
        os.close(reader)

    def _warn_about_long_step(self) -> None:
        limit_s = _SHARE_OF_STEP * self.grace_s
        if self._warns and time.monotonic() - self._step_began_at + self._overlap_s > limit_s:
            self._warns = False
            _log.warning(
                "a step and its exchange can block for more than %.3g s, so a stop signal may leave no time for a"
                " checkpoint within run.grace_s = %g s; raise it%s, or send less per exchange",
                limit_s,
                self.grace_s,
                launcher_settings(),
            )
