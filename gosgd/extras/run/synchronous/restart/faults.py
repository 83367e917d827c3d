"""Carries out the state machine's decisions about shutdown signals and about ranks that are missing in a collective."""

import contextlib
import logging
from collections.abc import Iterator, Sequence
from types import FrameType
from typing import NoReturn

from gosgd.extras.run import deviations
from gosgd.extras.run.collectives.roll_call import LostRankError
from gosgd.extras.run.files.job_marks import Stopped
from gosgd.extras.run.signal_handlers import SignalHandlers
from gosgd.extras.run.synchronous.restart.checkpoints import Checkpointer
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.recovery_server import RecoveryServer
from gosgd.extras.run.synchronous.restart.snapshots import COMPLETE
from gosgd.extras.run.synchronous.restart.state_machine import RecoveryAction, Role

_NO_BACKUP = "its GPU has no room for a backup of the gradient during the all-reduce"


class StepAbandonedError(RuntimeError):
    """Aborts a backward pass whose all-reduce would be wrong, so that the state from the step's start can be saved."""


class FaultHandler:
    """Handles shutdown signals, and the failures that the process group reports to it as a `GroupListener`."""

    def __init__(
        self, context: RankContext, checkpoints: Checkpointer, server: RecoveryServer, handlers: SignalHandlers
    ) -> None:
        self._machine = context.machine
        self._ranks = context.ranks
        self._run = context.run
        self._store = context.store
        self._group = context.group
        self._division = context.division
        self._clock = context.clock
        self._checkpoints = checkpoints
        self._server = server
        self._handlers = handlers
        self.is_in_backward = False

    # ---- graceful shutdown

    def handle_signal(self, number: int, frame: FrameType | None) -> None:
        """Request a graceful shutdown and call the script's own handlers. Exit at once if there is nothing to save."""
        if self._machine.on_stop_signal() is RecoveryAction.EXIT:
            raise Stopped(0)
        self._handlers.call_script(number, frame)
        if self._machine.role is Role.PLAIN:
            self._handlers.end_unless_handled()

    def stop(self, saves: bool = True) -> NoReturn:
        self._checkpoints.flush_journal()
        has_saved = not saves or self._checkpoints.save()
        self._group.leave()
        self._exit(has_saved)

    def _exit(self, has_saved: bool) -> NoReturn:
        self._store.wait_for_checkpoint()
        self._run.stop(has_saved)

    def stop_if_rank_is_missing(self) -> None:
        """During a shutdown, stop waiting in a collective of the script if another rank has exited or failed."""
        ranks = self._ranks
        if self._run.has_stopped:
            self._exit(has_saved=True)
        if any(ranks.is_returning(rank, status) for rank, status in ranks.others().items()):
            self.stop_if_requested()

    def stop_if_requested(self) -> None:
        """If a shutdown was requested, save and exit instead of completing a collective without one of the ranks."""
        if self._machine.action_without_rank() is RecoveryAction.SAVE_AND_STOP:
            self.stop()

    # ---- the gradient all-reduce

    @contextlib.contextmanager
    def backward_pass(self) -> Iterator[None]:
        """Wrap a backward pass. If the step is abandoned, save and exit before the script can catch the exception."""
        was_in_backward, self.is_in_backward = self.is_in_backward, True
        try:
            yield
        except StepAbandonedError as error:
            if self._machine.is_stop_requested:
                self.stop()
            self._run.start_all_again(self._checkpoints.save_to_restart_all(str(error)))
        finally:
            self.is_in_backward = was_in_backward

    def _abandon_step_if_stopping(self) -> None:
        if self.is_in_backward and self._machine.action_without_rank() is RecoveryAction.SAVE_AND_STOP:
            raise StepAbandonedError

    def _can_restart_all(self, missing: Sequence[int]) -> bool:
        ranks = self._ranks
        will_return = bool(missing) and not any(ranks.is_lost(rank, ranks.status(rank)) for rank in missing)
        return will_return and self.is_in_backward and self._run.can_start_all_again

    def may_wait_for(self, rank: int, has_gradient: bool) -> bool:
        """Return whether the all-reduce should wait for a restarting rank, and if so invite that rank to join it."""
        self._run.end_if_all_start_again()
        self._abandon_step_if_stopping()
        action = self._machine.action_for_restarting_rank(has_gradient, self._can_restart_all([rank]))
        if action is RecoveryAction.SAVE_AND_RESTART_ALL:
            between = f"rank {rank} has failed between two all-reduces of one update"
            raise StepAbandonedError(between if has_gradient else self._lost_gradient)
        if action is RecoveryAction.CONTINUE:
            return False
        step, status = self._machine.updates, self._ranks.status(rank)
        if status is not None and (status.host != self._ranks.own.host or self._ranks.responds(rank, status)):
            self._run.log(f"step {step} waits for the restart of rank {rank}", key=f"waits-{rank}-{step}")
        self._server.invite_to_all_reduce()
        return True

    def on_member_lost(self, rank: int) -> None:
        """Count a rank's failure, or raise `LostRankError` if the rank finished its script after fewer steps."""
        self._run.end_if_all_start_again()
        self._abandon_step_if_stopping()
        self._clock.is_timed = False
        status = self._ranks.status(rank)
        if (status is None or not status.ended) and not self._run.has_stopped:
            self._division.plan.account.deaths[rank] += 1
        elif rank < self._ranks.size and self._ranks.board.has(COMPLETE):
            raise LostRankError(
                f"the script has ended on rank {rank} after {self._machine.updates} steps, while this rank trains on;"
                " all ranks must take the same number of steps, as under torchrun"
            )

    def on_incomplete_group(self) -> None:
        """Abandon the step if the job is shutting down, so that a resume takes it with the samples of all ranks."""
        self._abandon_step_if_stopping()

    def on_minority(self, unreachable: Sequence[int]) -> None:
        self._abandon_step_if_stopping()
        if all(self._ranks.is_out_of_reach(rank) for rank in unreachable):
            step, names = self._machine.updates, ", ".join(map(str, unreachable))
            line = f"step {step} waits for rank {names}, which is unreachable and may be training without this host"
            self._run.log(line, logging.WARNING, key=f"minority-{step}")

    def on_gradient_lost(self, missing: Sequence[int]) -> None:
        """Abandon the step if all ranks can repeat it. Otherwise warn that it lacks this rank's gradient."""
        if self._machine.action_for_lost_gradient(self._can_restart_all(missing)) is not RecoveryAction.CONTINUE:
            raise StepAbandonedError(self._lost_gradient)
        step, rank = self._machine.updates, self._ranks.rank
        deviations.warn_of_lost_state(f"step {step} lacks the gradient of rank {rank}, because {_NO_BACKUP}")

    @property
    def _lost_gradient(self) -> str:
        return f"rank {self._ranks.rank} lost its gradient when another rank failed, because {_NO_BACKUP}"
