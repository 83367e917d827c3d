"""Trains an unmodified DDP script with local steps, replacing its gradient all-reduce with a weight exchange.

Iterations are counted by backward passes, because DDP requires the same number of them on all ranks even if a
`GradScaler` skips optimizer steps. The training loader is the loader that yielded the last batch before a backward
pass.
"""

import logging
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from gosgd.extras.run.call_places import stack
from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.operations import Situation
from gosgd.extras.run.local_steps.divisions import StepsBySpeed
from gosgd.extras.run.local_steps.exchange_membership import ExchangeMembership, ExchangeState
from gosgd.extras.run.local_steps.exchange_timing import ExchangeTiming
from gosgd.extras.run.local_steps.loader_pass import EarlyOffers, LoaderPass
from gosgd.extras.run.local_steps.loop_source import by_hand
from gosgd.extras.run.local_steps.loops import NO_LOADER, OBSERVED_UPDATES, Loop, OwnLoop
from gosgd.extras.run.local_steps.shared_epoch import has_plain_indices
from gosgd.extras.run.local_steps.step_mode import Obstacle, StepMode
from gosgd.extras.run.local_steps.training import (
    EpochPhase,
    Progress,
    Training,
    collective_obstacle,
    is_small_reduction,
    parameters_of,
)
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import END, Position
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.replicated_exchange import ReplicatedExchange
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

_NOT_INDEXED = Obstacle(
    "the loader reads an IterableDataset, or does not fetch samples by index in order", "", is_certain=True
)
_PER_WORKER_LR_WARNING = "its learning rate schedule follows the steps of each worker"


class Beginning(NamedTuple):
    """The resume point of a training run. Both fields are None if it starts at its first step.

    Attributes:
        resumed: the progress of an earlier job, whose weights the exchange loads.
        own_checkpoint: if the restarted script loaded its own checkpoint, the position at which that was saved.
    """

    resumed: Progress | None = None
    own_checkpoint: Position | None = None


class DDPTraining(Training):
    """Exchanges weights after optimizer steps, and loads the averaged weights when the script evaluates or saves."""

    def __init__(
        self,
        ranks: Ranks,
        number: int,
        model: nn.Module,
        exchange: Exchange | ReplicatedExchange,
        mode: StepMode,
        beginning: Beginning,
    ) -> None:
        self._membership = ExchangeMembership(ranks, exchange)
        super().__init__(ranks, number, model, self._membership.member, mode)
        self.exchange = exchange
        self._own_loop = OwnLoop(ranks, mode, number, beginning.own_checkpoint)
        self.loop: Loop = self._own_loop
        self._parameters = {id(parameter) for parameter in model.parameters() if exchange.flat.exchanges(parameter)}
        self._resumed = beginning.resumed
        self._timing = ExchangeTiming(self._exchange_weights)
        self._offers = EarlyOffers(ranks)
        self._updates = 0

    def begin(self, steps: int) -> None:
        """Join the exchange with weights trained for `steps` steps. A restarted or new rank catches up first."""
        ranks, mode = self.ranks, self.mode
        self._membership.first_steps = steps
        if self._resumed is not None:
            ranks.own.earlier = max(ranks.own.earlier, self._resumed.position)
            mode.accumulation = self._resumed.accumulation
            mode.choose_by_speed("as in the job that this one resumes")
        elif mode.asked == "equal":
            mode.meet_obstacle(Obstacle("you requested it", "", is_certain=True))
        if not ranks.own.generation and not ranks.is_extra_worker:
            self._membership.join(is_too_late=lambda: False)
            ranks.announce()

    def end(self) -> None:
        """End the exchange and save the last averaged weights. The model keeps any changes that the script made."""
        if self.current is not None and self.mode.by_speed:
            self.end_epoch()
        elif not self.meeting.is_loaded:
            self._load_consensus()
        self._membership.leave(self.meeting, self.end_position)
        self.close()

    def follow(self, trainer: Loop | None) -> None:
        """Take step counts from `trainer` in the current epoch, or from the custom training loop if it is None."""
        self.loop = trainer or self._own_loop

    # ---- events of one training step, in call order

    def hand_over(self, loader_pass: LoaderPass) -> None:
        """Count a batch. If it starts an epoch, publish this rank's batches before the possibly slow first step."""
        self.division.hand_over(loader_pass)
        may_begin = self.phase is EpochPhase.BETWEEN_EPOCHS and self.mode.by_speed and torch.is_grad_enabled()
        if may_begin and self._membership.state is ExchangeState.TRAINS:
            self._offers.offer(Position(self.number, self.loop.next_epoch(loader_pass, self._epoch), 0), loader_pass)

    def before_forward(self, frame: FrameType) -> None:
        self._timing.before_forward(frame)

    def after_backward(self, frame: FrameType, loader_pass: LoaderPass | None) -> None:
        """Advance the position, start a new epoch if needed, and restore the local weights after an evaluation.

        Args:
            loader_pass: the loader iteration that most recently yielded a batch.
        """
        ranks, current = self.ranks, self.current
        if current is not None and loader_pass not in (None, current) and self.loop.has_left(current, loader_pass):
            self.end_epoch()
        if self.meeting.is_loaded:
            self.meeting.restore()
        self.mode.begin_step()
        begins_epoch = self.phase is EpochPhase.BETWEEN_EPOCHS
        if begins_epoch:
            self._begin_epoch(frame, loader_pass)
        self.phase = EpochPhase.HAS_GRADIENTS
        ranks.own.position = Position(self.number, self._epoch, self.loop.next_step())
        if not self.mode.by_speed or begins_epoch or ranks.own.earlier >= ranks.own.position:
            ranks.announce()  # otherwise the position is published with the next batch
        self._timing.after_backward()
        if self._membership.state is not ExchangeState.TRAINS:
            self._catch_up()
        elif self.division.is_over():
            self._drop_gradients()
        if self.mode.by_speed and not self.loop.is_trainer and ranks.replays:
            self._end_replay()

    def before_update(self, optimizer: Optimizer) -> None:
        """Disable load balancing, or log a warning, if the script has set the learning rate manually."""
        if not self.meeting.is_loaded and self.division.objects_to_rate(optimizer):
            self.mode.meet_or_warn(by_hand("the loop"), _PER_WORKER_LR_WARNING)

    def after_update(self, optimizer: Optimizer, frame: FrameType) -> None:
        """Exchange weights, unless another optimizer's backward pass may still need the current weights."""
        if optimizer not in self._optimizers:
            self._optimizers.append(optimizer)
            if (member := self._membership.member) is not None:
                self.mode.advise(optimizer, has_rate_of_ddp=not member.traits.has_mass)
            if self._membership.state is not ExchangeState.LEFT:
                self.exchange.overlap(optimizer)
        self.division.remember_rates([optimizer])
        self._timing.after_update(lambda: self._parameters <= parameters_of(optimizer))
        self.count_update(frame)

    def _exchange_weights(self) -> None:
        if self.meeting.is_loaded:
            self.meeting.restore()
        if self._membership.state is ExchangeState.TRAINS:
            self.exchange.step()

    def count_update(self, frame: FrameType) -> None:
        """Count the first optimizer step after a backward pass, even if a `GradScaler` skipped it."""
        if self.phase is not EpochPhase.HAS_GRADIENTS:
            return
        self.phase = EpochPhase.HAS_UPDATED
        self._updates += 1
        if not self.mode.is_chosen:
            self._observe_update()
        if self.loop.ends_after_update(frame) and not self._timing.is_due:
            self._load_consensus()

    def step_scheduler(self, scheduler: Any, step: Callable[[], Any], held_back: int = 1) -> None:
        super().step_scheduler(scheduler, step, max(held_back, self.loop.fewest_steps_left))

    def after_scheduler(self, scheduler: Any, has_arguments: bool) -> None:
        if has_arguments and isinstance(self.division, StepsBySpeed) and not self.meeting.is_loaded:
            self.mode.meet_or_warn(Obstacle("the loop passes a value to scheduler.step", ""), _PER_WORKER_LR_WARNING)
        self.division.remember_rates(self._optimizers)

    # ---- epochs, and the decision whether to use load balancing

    def _begin_epoch(self, frame: FrameType, loader_pass: LoaderPass | None) -> None:
        if loader_pass is not None and (loader_pass.shared is not None or loader_pass.is_abandoned):
            loader_pass = None
        self._epoch, self.current, obstacle = self.loop.begin_epoch(frame, loader_pass, self._epoch)
        if obstacle is not None:
            self.mode.meet_obstacle(obstacle)
        if self.mode.is_equal:
            return
        current, resumed = self.current, self._resumed
        share = [] if current is None or current.samples is None else current.whole_share()
        if current is None or not has_plain_indices(share):
            self._require_equal_steps(NO_LOADER if loader_pass is None else _NOT_INDEXED)
            return
        self.ranks.own.position = Position(self.number, self._epoch, 1)
        shared = self._share_epoch(share, resumed.batches if resumed and resumed.position.epoch == self._epoch else 0)
        shared.reserved = self.mode.accumulation + current.is_wrapped if self.mode.is_chosen else len(share)
        self._offers.expect_like(current)

    def _observe_update(self) -> None:
        """Enable load balancing once the first optimizer steps have shown no reason to disable it."""
        mode, division, current = self.mode, self.division, self.current
        if current is None or not isinstance(division, StepsBySpeed):
            return
        if self._updates == 1:
            mode.batches_per_update = current.handed_over
        is_first_epoch = self.ranks.own.met.training != self.number
        # One iteration may contain several optimizer steps.
        is_first_step = is_first_epoch and current.handed_over == mode.batches_per_update
        if self._updates < OBSERVED_UPDATES or is_first_step:
            return
        mode.follow_equal()
        if mode.batches_per_update > 1 and not self.loop.is_trainer and not current.is_wrapped:
            mode.meet_obstacle(Obstacle(f"the loop takes {mode.batches_per_update} batches for its first update", ""))
        if not mode.is_chosen and (obstacle := division.shared.obstacle()) is not None:
            mode.meet_obstacle(obstacle)
        if not mode.is_chosen:
            mode.accumulation = mode.batches_per_update
            mode.choose_by_speed(
                "as asked" if mode.asked == "by-speed" else "because the loop does not rely on its step count"
            )
            division.shared.reserved = OBSERVED_UPDATES * mode.accumulation + current.is_wrapped

    def finish_pass(self, loader_pass: LoaderPass) -> None:
        if not self.loop.is_trainer:
            super().finish_pass(loader_pass)

    def end_epoch(self, steps_left: int = 0) -> None:
        self._timing.step_if_due()
        if not self._updates:
            self.mode.meet_obstacle(Obstacle("no torch.optim optimizer has taken a step", "", is_certain=True))
        super().end_epoch(steps_left)

    def _notice_abandoned_pass(self) -> None:
        if self.current is not None and self.loop.has_left(self.current):
            with self.ranks.group.alone():
                is_early = bool(self.division.steps_left())
            if is_early:
                _log.warning(
                    "rank %d has left its training loop before the end of epoch %d, so with load balancing some"
                    " batches may be unused; pass --steps equal to turn off load balancing",
                    self.ranks.rank,
                    self._epoch,
                )
            self.end_epoch()

    # ---- other uses of the model, and collective operations

    def before_use(self, frame: FrameType, evaluates: bool) -> None:
        """Load the averaged weights, because the script is about to evaluate, save or load the model."""
        self._notice_abandoned_pass()
        if (
            self.meeting.is_loaded
            or self.phase is EpochPhase.BETWEEN_EPOCHS
            or not self.loop.pauses_at(frame, self._updates)
        ):
            return
        obstacle = Obstacle("the loop evaluates or saves between its steps", "do that after each epoch")
        if self.mode.meet_or_warn(obstacle, "it uses the weights of one worker"):
            self._load_consensus()
        else:
            self.mode.evaluates_alone |= evaluates

    def situation_of(self, call: CollectiveCall, frame: FrameType) -> Situation | None:
        self._notice_abandoned_pass()
        mode = self.mode
        if self.meeting.is_loaded or self.phase is EpochPhase.BETWEEN_EPOCHS:
            # A replaying rank can get here when the transformers Trainer gathers token counts for the first step after
            # an evaluation. The other ranks have already passed that evaluation without this rank.
            counts_tokens = self.ranks.replays and any(
                one.f_code.co_name == "get_batch_samples" for one in stack(frame)
            )
            return Situation(is_lockstep=mode.is_equal and self.division.is_lockstep, is_for_log=counts_tokens)
        if mode.evaluates_alone:
            self._require_equal_steps(collective_obstacle(call))
        if not mode.is_chosen and not (is_small_reduction(call) or self._is_for_log(call, frame)):
            mode.meet_obstacle(collective_obstacle(call))
        situation = super().situation_of(call, frame)
        is_new = situation is not None and self.loop.is_new_operation(frame)
        if situation and is_new and self.phase is EpochPhase.HAS_UPDATED and self._updates > OBSERVED_UPDATES:
            self._load_consensus()  # a collective from a new call site suggests that training has ended
            return situation._replace(is_in_step=False)
        return situation

    def _is_for_log(self, call: CollectiveCall, frame: FrameType) -> bool:
        if call.name == "all_gather":
            return call.inputs[0].numel() == 1 and self.loop.logs(frame)
        return call.name == "barrier" and self.loop.is_trainer

    # ---- catching up after a restart or a late join

    def _catch_up(self) -> None:
        ranks, membership = self.ranks, self._membership
        if self.mode.is_equal and ranks.is_extra_worker:
            raise UserError(
                "a worker cannot join this job: load balancing is off, so the new worker would get no samples"
            )
        if ranks.group.agree(self._has_ended_elsewhere):
            membership.abandon()
        elif membership.state is not ExchangeState.LEFT and not ranks.group.agree(self._is_behind):
            membership.join(self._is_behind)
        if membership.state is ExchangeState.TRAINS:
            self._drop_gradients()
            # Without load balancing, a lagging rank would stall the others at every collective in the loop, so they
            # must not wait for it yet.
            ranks.own.in_step |= self.mode.by_speed or not self.loop.communicates
            ranks.announce()

    def _is_behind(self) -> bool:
        """Return whether this rank's current batch is obsolete, because the job has already moved past it."""
        if self.mode.by_speed and self.current is not None:
            return self.division.is_over() or self._has_ended_elsewhere()
        position = self.ranks.own.position
        return self.ranks.replays or any(other and other.met >= position for other in self.ranks.others().values())

    def _has_ended_elsewhere(self) -> bool:
        return any(other and other.position >= self.end_position for other in self.ranks.others().values())

    def _end_replay(self) -> None:
        """Stop replaying in the epoch in which this rank's previous process failed, as batches may remain there."""
        own = self.ranks.own
        if own.earlier[:2] == own.position[:2] and own.earlier.step != END:
            own.earlier = own.position
            self.ranks.announce()

    def _drop_gradients(self) -> None:
        """Zero the gradients, because another rank already trained on this batch or the weights were replaced."""
        for parameter in self.meeting.state.model.parameters():
            if parameter.grad is not None:
                parameter.grad.zero_()
