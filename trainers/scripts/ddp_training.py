"""A training of a script that was written for DDP, and does not know that its gradients are no longer averaged.

Backward passes mark the iterations, because DDP requires the same number on all ranks, even if a `GradScaler` skips
updates. The loader whose batch precedes a backward pass is that of the training.
"""

from __future__ import annotations

import logging
import pickle
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.configs.support.errors import UserError
from gosgd.gossip.membership.member import State
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.replicated_exchange import ReplicatedExchange
from gosgd.gossip.queue.joining_and_leaving import JobOverError
from gosgd.trainers.scripts.ranks.collectives import Call, Waiting
from gosgd.trainers.scripts.ranks.ranks import RESTART_S, Presence, Ranks
from gosgd.trainers.scripts.ranks.status import END, Position, Status
from gosgd.trainers.scripts.steps import loop_source
from gosgd.trainers.scripts.steps.loader_pass import LoaderPass
from gosgd.trainers.scripts.steps.shared_epoch import has_plain_indices, offer_share
from gosgd.trainers.scripts.steps.step_mode import Obstacle, StepMode
from gosgd.trainers.scripts.training import Progress, Training, collective_obstacle, is_small_reduction, parameters_of

_log = logging.getLogger("gosgd")

_OBSERVED_UPDATES = 2
"""Updates before the mode is chosen. The second one shows whether the learning rate is set by hand."""
_NO_LOADER = Obstacle("the loop does not take its batches from a DataLoader", loop_source.OVER_LOADER, is_certain=True)
_NOT_INDEXED = Obstacle(
    "the loader is a stream, or does not draw numbered samples in order",
    "use a data set with a length and a DistributedSampler",
    is_certain=True,
)


class Driver(Protocol):
    """A trainer that counts its own epochs and steps, and tells when it needs the consensus."""

    shown: int
    """Its counter of steps."""
    fewest_steps_left: int
    """Steps before the end of the epoch at which it next evaluates, saves or ends."""

    def epoch(self) -> int:
        """Return the present epoch."""

    def step(self) -> int:
        """Return the `Position.step` of the present iteration."""

    def obstacle(self) -> Obstacle | None:
        """Return why the trainer needs equal steps."""


class Beginning(NamedTuple):
    """Where a training begins, if not at its first step.

    Attributes:
        resumed: the progress of an earlier job, whose weights the exchange loads.
        own_checkpoint: the position at which the checkpoint was written that this restarted script has loaded.
    """

    resumed: Progress | None = None
    own_checkpoint: Position | None = None


class DDPTraining(Training):
    """Exchanges weights after the updates of a script, and gives it the consensus where it evaluates or saves.

    Attributes:
        driver: the trainer whose loop this is, or None for the script's own loop.
    """

    def __init__(
        self,
        ranks: Ranks,
        number: int,
        model: nn.Module,
        exchange: Exchange | ReplicatedExchange,
        mode: StepMode,
        beginning: Beginning,
    ) -> None:
        self._member = exchange.exchange if isinstance(exchange, ReplicatedExchange) else exchange
        super().__init__(ranks, number, model, self._member, mode)
        self.exchange = exchange
        self._parameters = {id(parameter) for parameter in model.parameters() if exchange.flat.exchanges(parameter)}
        self._has_joined = False
        self._has_left = False
        self.driver: Driver | None = None
        self._beginning = beginning
        self._first_steps = 0
        self._last_loader: tuple[int, int | None] | None = None
        self._offered: Position | None = None
        self._is_in_epoch = False
        self._has_epochs: bool | None = None
        self._ends_with_loader = False
        self._backward_passes = 0
        self._updates = 0
        self._has_update_since_backward = False
        self._accumulation = 1
        self._steps_after_update = False
        self._owes_step = False
        self._first_place: int | None = None
        self._rates: dict[int, list[Any]] = {}
        self._seen_uses: dict[int, tuple[int, bool]] = {}
        self._seen_collectives: set[int] = set()
        self._is_last_iteration: Callable[[], bool] | None = None
        self._evaluates_alone = False
        self._has_warned = False
        exchange.defer_start()

    def begin(self, steps: int) -> None:
        """Join the exchange with weights that contain some steps, unless this process has to catch up first."""
        self._first_steps = steps
        ranks, mode, beginning = self.ranks, self.mode, self._beginning
        if beginning.resumed is not None:
            ranks.own.earlier = max(ranks.own.earlier, beginning.resumed.position)
            mode.choose_by_speed(beginning.resumed.accumulation, "as in the job that this one resumes")
        elif mode.asked == "equal":
            mode.meet_obstacle(Obstacle("you have asked for them", "", is_certain=True))
        if not ranks.own.generation and not ranks.is_guest:
            self._join()

    # ---- joining and leaving the exchange

    def _join(self) -> None:
        ranks = self.ranks

        def is_too_late() -> bool:
            ranks.while_waiting()
            with ranks.group.alone():
                return not self._has_joined and bool(ranks.own.generation or ranks.is_guest) and self._is_behind()

        try:
            self.exchange.start(self._first_steps, is_too_late)
        except JobOverError:
            return
        member = self._member
        self._has_joined = ranks.group.agree(lambda: member is not None and member.status.state == State.ACTIVE)
        if self._has_joined:
            self._timed = None
            ranks.own.has_weights = member is not None
            # With equal steps it would stop the others at every collective operation until it has caught up.
            ranks.own.in_step |= self.mode.by_speed or not self._seen_collectives
            ranks.announce()

    def _is_behind(self) -> bool:
        """Return whether the job has no use for this rank's present batch."""
        if self.mode.by_speed and self.shared is not None:
            return self.shared.is_over() or self._has_ended_elsewhere()
        position = self.ranks.own.position
        return self.ranks.repeats or any(other and other.met > position for other in self.ranks.others().values())

    def _has_ended_elsewhere(self) -> bool:
        return any(other and other.position >= self.end_position for other in self.ranks.others().values())

    def _catch_up(self) -> None:
        if self.mode.is_equal and self.ranks.is_guest:
            raise UserError("a worker cannot join a job with equal steps, because it would have no samples of its own")
        if self.ranks.group.agree(self._has_ended_elsewhere):
            self._abandon()
        elif not self._has_left and not self.ranks.group.agree(self._is_behind):
            self._join()

    def _abandon(self) -> None:
        self.exchange.abandon()
        self._has_left = True
        self.ranks.own.in_exchange = self.ranks.own.has_weights = False
        self.ranks.announce()

    def end(self) -> None:
        """End the exchange. The run directory gets the last consensus; the model stays as the script has left it."""
        ranks, exchange, meeting = self.ranks, self._member, self.meeting
        if self.current is not None and self.mode.by_speed:
            self.end_epoch()
        elif not meeting.in_model:
            self._load_consensus()
        last_meeting = ranks.own.position
        self.exchange.flat.forget_moved_model()
        if not ranks.own.has_weights:
            self._abandon()
        ranks.move_to(self.end_position)

        def is_late(rank: int, status: Status | None) -> bool:
            if status is None or status.position >= self.end_position:
                return False
            is_alive = ranks.presence(rank, status) is not Presence.ABSENT and ranks.is_running(rank, status)
            return (status.in_exchange and is_alive) or ranks.is_awaited(rank, status, 0.0)

        if exchange is not None and ranks.own.in_exchange:
            ranks.wait(lambda: not any(is_late(*other) for other in ranks.others().items()))
            of_script = meeting.state.copy()
            consensus = meeting.read(last_meeting) or of_script
            meeting.state.write(consensus)
            last = exchange.leave(RESTART_S)
            meeting.state.write(consensus)
            exchange.release(last)
            meeting.state.write(of_script)
        self._abandon()
        self.exchange.holds_consensus = ranks.rank == 0
        self.is_over = True

    # ---- iterations

    def before_forward(self, frame: FrameType) -> None:
        """Exchange if an iteration with several optimizers, or without any, begins anew."""
        if self._steps_after_update:
            return
        place = place_of(frame)
        self._first_place = self._first_place or place
        if place == self._first_place and self._owes_step:
            self._step()

    def _step(self) -> None:
        self._owes_step = False
        if self.meeting.in_model:
            self.meeting.restore()
        if self._has_joined:
            self.exchange.step()

    def after_backward(self, frame: FrameType, loader_pass: LoaderPass | None) -> None:
        """Count an iteration.

        Args:
            loader_pass: the last one that has handed over a batch.
        """
        ranks = self.ranks
        self._has_update_since_backward = False
        self._evaluates_alone = False
        if self._is_another_pass(loader_pass):
            self.end_epoch()
        if self.meeting.in_model:
            self.meeting.restore()
        if self.mode.by_speed:
            self.mode.follow_equal()
            self._has_met_obstacle_in_epoch |= self.mode.is_equal
        if not self._is_in_epoch:
            self._enter_epoch(frame, loader_pass)
        self._backward_passes += 1
        step = self._backward_passes if self.driver is None else self.driver.step()
        ranks.own.position = Position(self.number, self._epoch, step)
        if not self.mode.by_speed or self._backward_passes == 1 or ranks.own.earlier >= ranks.own.position:
            ranks.announce()  # otherwise the next batch does so
        self._owes_step |= not self._optimizers  # the script may change the weights by hand
        if not self._has_joined:
            self._catch_up()
            self._drop_gradients()
        elif self.shared is not None and self.mode.by_speed and self.shared.is_over():
            self._drop_gradients()
        if not self.mode.by_speed:
            self.while_waiting()
        elif ranks.repeats and self.driver is None and ranks.own.earlier[:2] == ranks.own.position[:2]:
            self._stop_repeating()

    def _stop_repeating(self) -> None:
        """Count the further batches of the epoch in which the predecessor has died as new; it has not used them."""
        own = self.ranks.own
        if own.earlier.step != END:
            own.earlier = own.position
            self.ranks.announce()

    def _drop_gradients(self) -> None:
        """Make the next update small, because its batch has been used or its weights have been replaced."""
        if self._has_joined:
            for parameter in self.meeting.state.model.parameters():
                if parameter.grad is not None:
                    parameter.grad.zero_()

    def _is_another_pass(self, loader_pass: LoaderPass | None) -> bool:
        current = self.current
        if self.driver is not None or current is None or loader_pass is None or loader_pass is current:
            return False
        return self._ends_with_loader and (current.is_abandoned or loader_pass.sampler is current.sampler)

    # ---- epochs

    def hand_over(self, loader_pass: LoaderPass) -> None:
        """Offer the batches of a pass that seems to begin the next epoch, since its first step may take long."""
        super().hand_over(loader_pass)
        is_next = self.mode.by_speed and not self._is_in_epoch and loader_pass.handed_over == 1
        may_offer = self._has_joined and not self.ranks.is_guest and torch.is_grad_enabled()
        if is_next and may_offer and (loader_pass.samples, loader_pass.length) == self._last_loader:
            assert loader_pass.samples is not None
            epoch = Position(self.number, self._next_epoch(loader_pass), 0)
            if offer_share(self.ranks, epoch, loader_pass.samples, loader_pass.whole_share(), self._offered == epoch):
                self._offered = epoch

    def _enter_epoch(self, frame: FrameType, loader_pass: LoaderPass | None) -> None:
        if loader_pass is not None and (loader_pass.shared is not None or loader_pass.is_abandoned):
            loader_pass = None
        obstacle = self._find_obstacle(frame, loader_pass)
        if self._has_epochs is None:
            self._has_epochs = self._agree_on_epochs(loader_pass)
        self._is_in_epoch = True
        self._backward_passes = 0
        self._rates.clear()
        self._begin_epoch(self._next_epoch(loader_pass), loader_pass if self._has_epochs else None)
        if obstacle is not None:
            self._meet_obstacle(obstacle)
        if self.mode.is_equal:
            return
        is_indexed = self.current is not None and self.current.samples is not None
        share = self.current.whole_share() if self.current is not None and is_indexed else []
        if not has_plain_indices(share):
            self._require_equal_steps(_NO_LOADER if loader_pass is None else _NOT_INDEXED)
            return
        resumed = self._beginning.resumed
        skipped = resumed.batches if resumed is not None and resumed.position.epoch == self._epoch else 0
        self.ranks.own.position = Position(self.number, self._epoch, 1)
        shared = self._share_epoch(share, skipped)
        assert self.current is not None
        shared.reserved = self.mode.accumulation + self.current.is_wrapped if self.mode.is_chosen else len(share)
        self._last_loader = self.current.samples or 0, self.current.length

    def _find_obstacle(self, frame: FrameType, loader_pass: LoaderPass | None) -> Obstacle | None:
        if self.driver is not None:
            return None if self.mode.is_equal else self.driver.obstacle()
        if loader_pass is None:
            return _NO_LOADER
        loop = loop_source.find_loop(loader_pass.callers, frame)
        loader_pass.callers = []
        self._ends_with_loader = isinstance(loop, loop_source.Loop)
        if isinstance(loop, Obstacle):
            return loop
        return None if self.mode.is_chosen else loop_source.loop_obstacle(loop)

    def _agree_on_epochs(self, loader_pass: LoaderPass | None) -> bool:
        """Return whether the loaders of all ranks end at the same step. Streams in an endless cycle need not."""
        ranks, board = self.ranks, self.ranks.board
        if self.driver is not None:
            return True
        length = None if loader_pass is None else loader_pass.length
        own = loader_pass is not None and self._ends_with_loader, length
        board.put(f"loader-{self.number}-{ranks.visible_rank}", pickle.dumps(own))
        found = []
        for rank in range(ranks.size):
            name = f"loader-{self.number}-{rank}"
            ranks.wait(lambda: board.has(name) or not ranks.is_awaited(rank, ranks.status(rank), RESTART_S))  # noqa: B023
            found.append(pickle.loads(board.get(name) or pickle.dumps(own)))
        lengths = {length for _, length in found}
        return all(ends for ends, _ in found) or (len(lengths) == 1 and None not in lengths)

    def _next_epoch(self, loader_pass: LoaderPass | None) -> int:
        if self.driver is not None:
            return self.driver.epoch()
        given = (loader_pass.epoch() if loader_pass is not None and self._has_epochs else None) or 0
        saved = self._beginning.own_checkpoint
        if self._epoch < 0 and saved is not None and not given:  # it does not tell where it continues
            self._backward_passes = 0 if self._has_epochs else saved.step
            return saved.epoch + (saved.step == END)
        return max(given, self._epoch + 1)

    def finish_pass(self, loader_pass: LoaderPass) -> None:
        if self.driver is None:
            super().finish_pass(loader_pass)

    def _fewest_steps_left(self) -> int:
        return 1 if self.driver is None else max(1, self.driver.fewest_steps_left)

    def end_epoch(self, steps_left: int = 0) -> None:
        if self._owes_step:
            self._step()
        if not self._updates:
            self._meet_obstacle(Obstacle("the script uses no optimizer of torch", "use one", is_certain=True))
        super().end_epoch(steps_left)
        self._is_in_epoch = False

    # ---- updates

    def before_update(self, optimizer: Optimizer) -> None:
        """Check whether the script has set the learning rate itself."""
        known = self._rates.get(id(optimizer))
        is_changed = known is not None and not all(map(_same_rate, known, _rates_of(optimizer)))
        if is_changed and self.shared is not None and not self.meeting.in_model:
            self._warn_unless_equal(loop_source.by_hand("the loop"), "its schedule follows the steps of each worker")

    def after_update(self, optimizer: Optimizer, frame: FrameType) -> None:
        """Exchange, unless other optimizers may still need the weights of their forward passes."""
        if optimizer not in self._optimizers:
            self._optimizers.append(optimizer)
            if not self._has_left:
                self.exchange.overlap(optimizer)
            self._steps_after_update = self._parameters <= parameters_of(self._optimizers[0])
        if not self.mode.is_equal:
            self._rates[id(optimizer)] = _rates_of(optimizer)
        self._owes_step = True
        if self._steps_after_update:
            self._step()
        self.count_update(frame)

    def count_update(self, frame: FrameType) -> None:
        """Count the first update of an iteration, also if a `GradScaler` has skipped it."""
        if self._has_update_since_backward or not self._is_in_epoch:
            return
        self._has_update_since_backward = True
        self._updates += 1
        if self._updates == 1:
            self._accumulation = 1 if self.current is None else self.current.handed_over
            if self.driver is None and not self._has_epochs:
                self._is_last_iteration = loop_source.last_iteration(frame)
        if not self.mode.is_chosen and self._observed_steps() >= _OBSERVED_UPDATES:
            self._choose_mode()
        if self._is_last_iteration is not None and not self._owes_step and self._is_last_iteration():
            self._load_consensus()

    def _observed_steps(self) -> int:
        """Return the updates so far, of which several with one batch count as one."""
        if self.current is None or self._updates < _OBSERVED_UPDATES:
            return self._updates
        return 1 if self._epoch_is_first and self.current.handed_over == self._accumulation else self._updates

    @property
    def _epoch_is_first(self) -> bool:
        return self.ranks.own.met.training != self.number

    def _choose_mode(self) -> None:
        self.mode.follow_equal()
        shared = self.shared
        if shared is None or self.mode.is_chosen:
            return
        assert self.current is not None
        if self._accumulation > 1 and self.driver is None and not self.current.is_wrapped:
            self._meet_obstacle(Obstacle("the loop accumulates gradients by its own count", "update after each batch"))
        if not self.mode.is_chosen and (obstacle := shared.obstacle()) is not None:
            self._meet_obstacle(obstacle)
        if not self.mode.is_chosen:
            why = (
                "as asked"
                if self.mode.asked == "by-speed"
                else "because nothing was found that depends on their number"
            )
            self.mode.choose_by_speed(self._accumulation, why)
            shared.reserved = _OBSERVED_UPDATES * self._accumulation + self.current.is_wrapped

    def after_scheduler(self, scheduler: Any, has_arguments: bool) -> None:
        if self.mode.is_equal:
            return
        if has_arguments and self.shared is not None and not self.meeting.in_model:
            obstacle = Obstacle("the loop passes a value to scheduler.step", "call it without one, or after each epoch")
            self._warn_unless_equal(obstacle, "its schedule follows the steps of each worker")
        self._rates = {id(optimizer): _rates_of(optimizer) for optimizer in self._optimizers}

    def _warn_unless_equal(self, obstacle: Obstacle, consequence: str) -> bool:
        is_equal = self._meet_obstacle(obstacle)
        if not is_equal and not self._has_warned:
            self._has_warned = True
            _log.warning("%s while fast workers make more steps, so %s; see --steps equal", obstacle.fact, consequence)
        return is_equal

    # ---- other uses of the model

    def before_use(self, frame: FrameType, evaluates: bool) -> None:
        """Give the model the consensus, because the script is about to evaluate, save or load it."""
        self._notice_abandoned_pass()
        if self.meeting.in_model or self.driver is not None or not self._is_in_epoch:
            return
        if self._is_routine(place_of(frame)):
            return
        obstacle = Obstacle("the loop evaluates or saves between its steps", "do that after each epoch")
        if self._warn_unless_equal(obstacle, "it uses the weights of one worker"):
            self._load_consensus()
        else:
            self._evaluates_alone |= evaluates

    def _notice_abandoned_pass(self) -> None:
        if self.current is not None and self.current.is_abandoned and self._ends_with_loader and self.driver is None:
            with self.ranks.group.alone():
                is_early = bool(self.steps_left())
            if is_early:
                _log.warning(
                    "rank %d has left its loop before the end of epoch %d while fast workers make more steps, so"
                    " batches may be unused; see --steps equal",
                    self.ranks.rank,
                    self._epoch,
                )
            self.end_epoch()

    def _is_routine(self, place: int) -> bool:
        """Return whether the script uses the model at this place in every iteration, as for a moving average."""
        updates = self._updates if self._optimizers else self._backward_passes
        seen, is_routine = self._seen_uses.get(place, (-END, False))
        if seen != updates:
            is_routine = updates - seen == 1 or updates <= _OBSERVED_UPDATES
            self._seen_uses[place] = updates, is_routine
        return is_routine

    def waiting_for(self, call: Call, is_bookkeeping: bool) -> Waiting:
        self._notice_abandoned_pass()
        if self.meeting.in_model or not self._is_in_epoch:
            return Waiting.RESTARTS
        is_bookkeeping = is_bookkeeping and self.driver is not None
        if self._evaluates_alone:
            self._require_equal_steps(collective_obstacle(call))
        if not self.mode.is_chosen and not (is_bookkeeping or is_small_reduction(call)):
            self._meet_obstacle(collective_obstacle(call))
        waiting = super().waiting_for(call, is_bookkeeping)
        if waiting is Waiting.NOBODY or self.driver is not None:
            return waiting
        place = place_of(sys._getframe())
        is_new = place not in self._seen_collectives
        self._seen_collectives.add(place)
        if is_new and self._has_update_since_backward and self._updates > _OBSERVED_UPDATES:  # the loop may have ended
            self._load_consensus()
            return Waiting.RESTARTS
        return waiting


def place_of(frame: FrameType) -> int:
    """Return a number for the lines that have led to a frame, which is the same in all processes of the script."""
    return hash(tuple(one.f_lineno for one in loop_source.stack(frame) if not _starts_script(one)))


def _starts_script(frame: FrameType) -> bool:
    return bool(frame.f_globals.get("__name__", "").startswith(("gosgd.", "runpy")))


def _rates_of(optimizer: Optimizer) -> list[Any]:
    return [group.get("lr") for group in optimizer.param_groups]


def _same_rate(first: Any, second: Any) -> bool:
    return first is second or (not isinstance(first, Tensor) and bool(first == second))
