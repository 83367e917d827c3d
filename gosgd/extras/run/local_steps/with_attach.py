"""Tracks a training run whose exchange the script creates itself, with `gosgd.attach` or `gosgd.build`."""

from collections.abc import Callable
from types import FrameType
from typing import Any

from torch import nn

from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.operations import Situation
from gosgd.extras.run.local_steps.divisions import EqualSteps
from gosgd.extras.run.local_steps.loader_pass import LoaderPass
from gosgd.extras.run.local_steps.meeting import met_record
from gosgd.extras.run.local_steps.step_mode import StepMode
from gosgd.extras.run.local_steps.training import EpochPhase, Training
from gosgd.extras.run.ranks.ranks import Presence, Ranks
from gosgd.extras.run.ranks.status import Position
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.lifecycle.listener import Listener, StoppedByPeer


class AttachedTraining(Training):
    """A training run whose exchange the script starts and ends. Epochs are known only if it uses a `JobSampler`.

    Args:
        records: the listener that writes the run directory. If None, only the worker whose `holds_consensus` is true
            ends with the averaged weights, as in any script under torchrun.
        on_end: called when the training run no longer needs the other ranks.
    """

    def __init__(
        self,
        ranks: Ranks,
        number: int,
        model: nn.Module,
        exchange: Exchange,
        records: Listener | None,
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(ranks, number, model, exchange, StepMode(ranks, number, "by-speed", records is not None))
        self.exchange = exchange
        self._records = records
        self._on_end = on_end
        self._plateau_epoch = -1
        self._first_step: int | None = None
        self._was_over = ranks.board.has(met_record(self.end_position))
        ranks.move_to(Position(number, -1, 0))

    # ---- `Listener` callbacks of the exchange

    def begins_at(self, steps: int) -> int:
        steps = steps if self._records is None else self._records.begins_at(steps)
        self.ranks.own.has_weights = True
        self.ranks.announce()
        return steps

    def plans(self, total_steps: int) -> None:
        if self._records is not None:
            self._records.plans(total_steps)

    def has_loaded_consensus(self) -> bool:
        return self.meeting.is_loaded

    def peer_evaluates(self) -> bool:
        """Return whether a lower rank evaluates these averaged weights, either now or after its restart.

        The script tracks its best result in that rank's process. If another rank evaluated instead, it would overwrite
        the saved best model.
        """
        ranks = self.ranks
        return self.meeting.is_loaded and any(
            status is not None
            and rank < ranks.rank
            and (status.host == ranks.own.host or not self.exchange.job.elastic)
            and (status.met >= ranks.own.position or ranks.presence(rank, status) is not Presence.ABSENT)
            for rank, status in ranks.others().items()
        )

    def leaves(self) -> None:
        if self.meeting.is_loaded:
            self.meeting.restore()
        self.division, self.current = EqualSteps(), None
        own = self.ranks.own
        own.has_weights, own.in_step = False, True
        self.ranks.move_to(self.end_position)
        if self._records is None:
            self.close()
            self._on_end()
        else:
            self._records.leaves()

    def ends(self, last: bool) -> None:
        """Load the final weights on all ranks, so that the rest of the script sees the same model everywhere."""
        if self._records is None:
            return
        ranks, board = self.ranks, self.ranks.board
        holder = f"holder-{self.number}-{ranks.own.host if self.exchange.job.elastic else ''}"
        if last and not self._was_over:
            self.meeting.write(self.end_position, self.meeting.state.weights())
            board.put(holder, str(self._lowest_live_rank()).encode())
        ranks.wait(lambda: board.has(holder) or not self._others_are_in_exchange())
        if (final := self.meeting.read(self.end_position)) is not None:
            self.meeting.state.write(final)
            self.exchange.flat.synchronize()
        # Scripts save either on rank 0 or where `holds_consensus` is true. Always set the flag on rank 0, and also on
        # the lowest live rank in case rank 0 has failed.
        self.exchange.holds_consensus = ranks.rank in (0, int(board.get(holder) or 0))
        self._records.ends(last)
        self.close()
        ranks.own.in_exchange = False
        ranks.announce()
        self._on_end()

    def _lowest_live_rank(self) -> int:
        ranks = self.ranks
        living = [
            rank
            for rank, status in ranks.others().items()
            if status is not None
            and status.position >= self.end_position
            and ranks.presence(rank, status) is Presence.PRESENT
            and (status.host == ranks.own.host or not self.exchange.job.elastic)
        ]
        return min([ranks.rank, *living])

    def _others_are_in_exchange(self) -> bool:
        ranks = self.ranks
        return any(
            status is not None and status.in_exchange and ranks.presence(rank, status) is Presence.PRESENT
            for rank, status in ranks.others().items()
        )

    # ---- epochs of a JobSampler

    def begin_pass(self, loader_pass: LoaderPass, epoch: int, accumulation: int) -> None:
        """Start an epoch in which fast ranks steal batches from slow ranks."""
        ranks, exchange = self.ranks, self.exchange
        if self.current is not None:
            self.end_epoch()
        if not self.mode.is_chosen:
            self.mode.accumulation = accumulation
            self.mode.choose_by_speed("because the script has a JobSampler")
            self.mode.note_unequal_steps()
        self._epoch, self.current, self.phase = max(epoch, self._epoch + 1), loader_pass, EpochPhase.HAS_UPDATED
        if self.meeting.is_loaded:
            self.meeting.restore()
        ranks.move_to(Position(self.number, self._epoch, 1))
        self._stop_with_evaluating_rank()
        share = loader_pass.whole_share()
        resumed = f"resumed-{self.number}"
        if not exchange.status.started and not (ranks.own.generation or ranks.is_extra_worker):
            exchange.start()
        if self._first_step is None and exchange.status.started:
            self._first_step = exchange.view.total_steps(earlier=True) - exchange.view.total_steps()
            ranks.board.put(resumed, str(self._first_step // ranks.size).encode())
        skipped = max(0, int(ranks.board.get(resumed) or 0) * accumulation - epoch * len(share))
        if not self._share_epoch(share, skipped, self.mode.accumulation).is_over():
            if exchange.status.state < State.ACTIVE:
                exchange.start()
            ranks.own.has_weights = ranks.own.in_step = True
            ranks.announce()

    def hand_over(self, loader_pass: LoaderPass) -> None:
        super().hand_over(loader_pass)
        if loader_pass is self.current:
            self._stop_with_evaluating_rank()
            self._follow_plateau()

    def finish_pass(self, loader_pass: LoaderPass) -> None:
        if loader_pass is self.current:
            self.end_epoch()
            self._stop_with_evaluating_rank()
            self._follow_plateau()

    def _stop_with_evaluating_rank(self) -> None:
        """Raise `StoppedByPeer` if a lower rank ended training after an earlier epoch, as in early stopping."""
        if not self.has_block or self._was_over:
            return
        for rank, status in self.ranks.others().items():
            has_left = status is not None and rank < self.ranks.rank and status.position >= self.end_position
            if has_left and status is not None and Position(self.number, -1, 0) < status.met < self._start_of_epoch():
                raise StoppedByPeer

    def _start_of_epoch(self) -> Position:
        return Position(self.number, self._epoch, 0)

    def after_scheduler(self, scheduler: Any, has_arguments: bool) -> None:
        """Publish the learning rates that `ReduceLROnPlateau` has set, because only one worker evaluates."""
        if has_arguments and hasattr(scheduler, "num_bad_epochs"):
            rates = tuple(float(group["lr"]) for group in scheduler.optimizer.param_groups)
            self.ranks.own.plateau_rates = [*self.ranks.own.plateau_rates[-1:], (self._epoch, rates)]
            self._plateau_epoch = self._epoch
            self.ranks.announce()

    def before_update(self, optimizer: Any) -> None:
        """Register an optimizer before its step, and restore the local weights if the averaged ones are loaded."""
        if self.meeting.is_loaded:
            self.meeting.restore()
        if optimizer not in self._optimizers:
            self._optimizers.append(optimizer)
            if self.mode.is_chosen:
                self.mode.advise(optimizer, has_rate_of_ddp=not self.exchange.traits.has_mass)

    def _follow_plateau(self) -> None:
        """Adopt the learning rates that another rank's `ReduceLROnPlateau` set after an earlier epoch."""
        decisions = [one for status in self.ranks.others().values() if status for one in status.plateau_rates]
        for epoch, rates in sorted(decisions):
            matching = [one for one in self._optimizers if len(one.param_groups) == len(rates)]
            if self._plateau_epoch < epoch < self._epoch and len(matching) == 1:
                self._plateau_epoch = epoch
                for group, rate in zip(matching[0].param_groups, rates, strict=True):
                    group["lr"] = rate

    def situation_of(self, call: CollectiveCall, frame: FrameType) -> Situation | None:
        if self.current is not None and self.current.is_abandoned:
            self.end_epoch()
        return super().situation_of(call, frame)
