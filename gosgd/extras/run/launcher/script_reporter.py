"""Reports a script process's activity to the supervisor's hang detection, and saves the model after a deadlock."""

import math
import os
import threading
import time
import traceback
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from gosgd.extras.run.health.losses import LossWatch
from gosgd.extras.run.process import current_strategy
from gosgd.extras.run.ranks.status import START
from gosgd.extras.run.worker import ScriptWorker
from gosgd.gossip.runtime.job import Job
from gosgd.launch.diagnosis.rank_state import Activity, RankState
from gosgd.launch.diagnosis.reporter import Reporter
from gosgd.launch.diagnosis.stacks import Stack
from gosgd.launch.diagnosis.waits import Wait
from gosgd.utils.safeguard import Safeguard

_MAX_POLL_INTERVAL_S = 0.25
"""All of gosgd's blocking waits poll at shorter intervals than this."""


class ScriptReporter(Reporter):
    """Extends the hang reports with a script's collectives, its step count, and non-finite or diverged weights."""

    def __init__(self, job: Job, worker: ScriptWorker) -> None:
        super().__init__(job)
        self._script = worker
        self._ranks = ranks = worker.ranks
        self._base_state.ranks = ranks.size
        self._losses = LossWatch(ranks.rank)
        self._safeguard = Safeguard.with_warning(f"the diagnosis of rank {ranks.rank}")
        self._updates = 0
        self._polled_at = -math.inf
        self._has_ended = self._is_complete = False
        self._is_deadlock = self._is_saving = False
        self._is_long_wait = self._is_gpu_busy = False
        self._answer_others = ranks.while_waiting
        ranks.while_waiting = self._while_waiting
        worker.on_backward = self._note_backward
        register_optimizer_step_post_hook(self._note_update)

    # ---- in the threads of the script

    def _note_backward(self, roots: Any) -> None:
        strategy = self._script.strategy
        if (step := strategy.step_of_loss(self._updates)) is not None:
            with strategy.unwatched(), self._safeguard:
                self._losses.note_backward(roots, step)

    def _note_update(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            self._updates += 1
            with current_strategy().unwatched(), self._safeguard:
                self._losses.note_update(optimizer)

    def _while_waiting(self) -> None:
        is_training_thread = threading.get_ident() == self._main_thread_id or self._script.strategy.is_in_backward
        if is_training_thread:
            self._polled_at = time.monotonic()
            if self._is_deadlock and not self._is_saving:
                self._save_and_await_kill()
            if self._is_long_wait and torch.cuda.is_initialized():  # type: ignore[no-untyped-call, unused-ignore]
                self._is_gpu_busy = not torch.cuda.current_stream().query()
        self._answer_others()

    def _save_and_await_kill(self) -> None:
        """Save the model, then block until the supervisor kills this process.

        Raising would not work: the script could catch the exception, and the other ranks would wait for a restart.
        """
        self._is_saving = True
        self._base_state.saved = self._script.save_after_deadlock()
        self._base_state.has_saved = True
        self.report()
        threading.Event().wait()

    def note_end(self) -> None:
        with self._script.strategy.unwatched(), self._safeguard:
            self._losses.finish()
        self._has_ended = True

    def note_failure(self, error: BaseException) -> None:
        """Save the traceback. Record the error only once training has begun, as start-up errors may be transient."""
        os.write(self._dump, "".join(traceback.format_exception(error)).encode(errors="replace"))
        if self._ranks.own.position != START:
            self.record_exception(error, self._ranks.own.position)

    def close(self, has_failed: bool) -> None:
        """Write a final report immediately, because the process is about to exit."""
        self._is_complete = self._has_ended and not has_failed
        with self._lock:
            self._samples.clear()
        self.report()

    # ---- in the reporter's thread

    def report(self) -> None:
        with self._safeguard:
            super().report()
            return
        with self._safeguard:  # fall back to a minimal report, or the process would seem stuck holding the GIL
            self._write(
                self._base_state.model_copy(update={"time": time.monotonic(), "activity": Activity.WORKS}), stacks=""
            )

    def _add_progress(self, state: RankState) -> None:
        script, ranks = self._script, self._ranks
        state.progress = (self._updates, *ranks.own.position) if not self._has_ended else self._progress
        state.catches_up = script.replays or not ranks.own.in_step
        state.epochs = script.strategy.epochs
        state.findings = [*filter(None, [self._losses.finding]), *script.strategy.findings]

    def _add_activity(self, state: RankState) -> None:
        super()._add_activity(state)
        self._is_long_wait = state.activity is Activity.WAITS and len(self._samples) > 2
        self._is_gpu_busy &= self._is_long_wait
        has_paused = len(self._samples) == self._samples.maxlen
        # If a process lingers after its script ends, e.g. for a thread or an atexit handler, report its location again.
        if (self._has_ended and self._is_polling) or (self._is_complete and not has_paused):
            state.activity, state.place, state.wait = Activity.ENDED, None, None
        elif self._is_gpu_busy and has_paused:
            state.activity = Activity.WAITS_FOR_GPU
        if self._is_long_wait and any(one.deadlock for one in self._files.diagnoses().values()):
            self._is_deadlock = True
            state.has_saved |= not self._script.strategy.is_training

    @property
    def _is_polling(self) -> bool:
        return time.monotonic() - self._polled_at < _MAX_POLL_INTERVAL_S

    def _add_wait(self, state: RankState, stack: Stack) -> None:
        waits = self._ranks.waits
        # Read the wait before the operation counts, so that the counts are at least as recent as the wait.
        state.wait = waits.current_wait or (Wait("") if self._is_polling else None)
        if state.wait is None and not self._script.strategy.is_training:
            self._add_pending_collective(state, stack)
        state.begun = state.begun | waits.begun.copy()

    def _is_long_operation(self, stack: Stack) -> bool:
        return self._has_ended or self._script.strategy.is_outside_steps or super()._is_long_operation(stack)
