"""One training of a script: its epochs, and the consensus between them.

`DDPTraining` and `AttachedTraining` add how the exchange begins, steps and ends.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from types import FrameType
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer

from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.operations import Situation
from gosgd.extras.run.local_steps.divisions import EqualSteps, StepsBySpeed
from gosgd.extras.run.local_steps.loader_pass import LoaderPass
from gosgd.extras.run.local_steps.meeting import ConsensusMeeting
from gosgd.extras.run.local_steps.shared_epoch import SharedEpoch
from gosgd.extras.run.local_steps.step_mode import Obstacle, StepMode
from gosgd.extras.run.ranks.ranks import RESTART_S, Ranks
from gosgd.extras.run.ranks.status import END, Position
from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.lifecycle.listener import Listener
from gosgd.utils.errors import UserError

_SMALL = 16
"""Largest number of elements in a reduction that may return old values of the other ranks."""


class EpochPhase(Enum):
    """Where the loop of a script is.

    BETWEEN_EPOCHS --backward--> HAS_GRADIENTS --update--> HAS_UPDATED --end of the loader--> BETWEEN_EPOCHS --> OVER
                                       ^                        |
                                       +--------backward--------+
    """

    BETWEEN_EPOCHS = auto()
    """Also before the first one."""
    HAS_GRADIENTS = auto()
    """After a backward pass. A script with its own exchange reports none, and goes on to the next phase at once."""
    HAS_UPDATED = auto()
    OVER = auto()


class Progress(NamedTuple):
    """How far a training with more steps for fast workers has come, so that another job can continue it.

    Attributes:
        batches: of each share in the epoch of `position`.
        accumulation: batches in one step.
    """

    position: Position
    batches: int
    accumulation: int


class Training(Listener):
    """Follows the loop of a script through one training.

    Args:
        number: counts the trainings of the script from 1.
        model: contains all modules that are exchanged.
        member: this worker's exchange; None in its processes other than the first.

    Attributes:
        mode: which way to divide the work has been chosen for the training.
        division: divides the work of the current epoch.
        current: the pass over the loader that makes the current epoch, if there is one.
    """

    def __init__(self, ranks: Ranks, number: int, model: nn.Module, member: Exchange | None, mode: StepMode) -> None:
        self.ranks = ranks
        self.number = number
        self.mode = mode
        self.meeting = ConsensusMeeting(ranks, model, member)
        self.phase = EpochPhase.BETWEEN_EPOCHS
        self.division = EqualSteps()
        self.current: LoaderPass | None = None
        self._epoch = -1
        self._parameters = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
        self._optimizers = self.meeting.state.optimizers
        ranks.own.in_exchange = member is not None
        ranks.own.batch_s = 0.0
        ranks.own.plateau_rates = ()

    @property
    def end_position(self) -> Position:
        """The position after this training."""
        return Position(self.number, END, 0)

    def close(self) -> None:
        """Mark the training as over, and close the connections for its consensus."""
        self.phase = EpochPhase.OVER
        self.meeting.close()

    # ---- epochs

    def _share_epoch(self, share: list[Any], skipped: int, together: int = 1) -> SharedEpoch:
        """Let the current pass take its batches from an epoch of the job."""
        assert self.current is not None
        assert self.current.samples is not None
        start = Position(self.number, self._epoch, 0)
        shared = SharedEpoch(self.ranks, self.mode, start, share, self.current.samples, skipped, together)
        self.division = StepsBySpeed(self.ranks, self.mode, self.current, shared, len(share))
        return shared

    def hand_over(self, loader_pass: LoaderPass) -> None:
        """Count a batch that the loop has got towards the progress of the epoch."""
        self.division.hand_over(loader_pass)

    def finish_pass(self, loader_pass: LoaderPass) -> None:
        """End the epoch if the loader that the loop has left is that of the training."""
        if loader_pass is self.current:
            self.end_epoch()

    def end_epoch(self, steps_left: int = 0) -> None:
        """Move the schedulers to the end of the epoch, and give the model its consensus."""
        self.meet(END, steps_left)
        self.division.end()
        self.phase, self.division, self.current = EpochPhase.BETWEEN_EPOCHS, EqualSteps(), None

    def meet(self, step: int, steps_left: int = 0) -> None:
        """Wait until all ranks have reached a step of the current epoch, and give the model their consensus."""
        self.division.before_meeting(steps_left)
        if self.meeting.is_loaded:
            self.meeting.restore()
        self.ranks.move_to(Position(self.number, max(self._epoch, 0), step))
        self._load_consensus()

    def _load_consensus(self) -> None:
        self.meeting.load(0.0 if self.mode.by_speed else RESTART_S)

    def progress(self) -> Progress | None:
        """Return where a later job can continue, or None if that needs the script's own checkpoint."""
        if not self.mode.by_speed:
            return None
        batches = self.division.used_batches()
        position = Position(self.number, self._epoch, END) if batches == END else self.ranks.own.position
        return Progress(position, batches, self.mode.accumulation)

    # ---- learning rates

    def trains_with(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer changes the exchanged weights."""
        return optimizer in self._optimizers or bool(self._parameters & parameters_of(optimizer))

    def step_scheduler(self, scheduler: Any, step: Callable[[], Any], held_back: int = 1) -> None:
        """Carry out `scheduler.step()` at the job's pace. The last step waits for the end of the epoch."""
        if self.meeting.is_loaded:
            step()
        else:
            self.division.step_scheduler(scheduler, step, held_back)

    def after_scheduler(self, scheduler: Any, has_arguments: bool) -> None:
        """React to the learning rates that a scheduler has just set. By default nothing changes."""

    # ---- collective operations

    def situation_of(self, call: CollectiveCall, frame: FrameType) -> Situation | None:
        """Return where the script calls a collective operation, or None if it must not wait for the other ranks.

        Raises:
            UserError: it needs equal steps, and they differ already.
        """
        is_lockstep = self.mode.is_equal and self.division.is_lockstep
        if self.meeting.is_loaded:
            return Situation(is_lockstep=is_lockstep)
        is_for_log = self._is_for_log(call, frame)
        if not self.division.is_lockstep:
            if is_for_log or is_small_reduction(call):
                return None
            self._require_equal_steps(collective_obstacle(call))
        return Situation(True, is_lockstep, is_for_log)

    def _is_for_log(self, call: CollectiveCall, frame: FrameType) -> bool:
        """Return whether an operation in a step is known to need no other rank."""
        return call.name == "barrier"

    def _require_equal_steps(self, obstacle: Obstacle) -> None:
        if not self.mode.meet_obstacle(obstacle):
            raise UserError(
                f"{obstacle.fact}, but fast workers have taken more steps than others; this script needs the same"
                " number of steps on all ranks, so turn off load balancing with gosgd run --steps equal, and use a"
                " DistributedSampler"
            )


def is_small_reduction(call: CollectiveCall) -> bool:
    """Return whether an operation sums up a few numbers, such as a loss for the log."""
    return call.reduction is not None and sum(tensor.numel() for tensor in call.inputs) <= _SMALL


def collective_obstacle(call: CollectiveCall) -> Obstacle:
    """Return the obstacle of an operation for which all ranks must be at the same step."""
    return Obstacle(f"the loop calls torch.distributed.{call.name} between its steps", "", is_certain=True)


def parameters_of(optimizer: Optimizer) -> set[int]:
    """Return the ids of the tensors that an optimizer updates."""
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
