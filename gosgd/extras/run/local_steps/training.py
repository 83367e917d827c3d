"""Base class that tracks the epochs of a training run, and loads the averaged weights between epochs.

The subclasses `DDPTraining` and `AttachedTraining` define how the exchange starts, steps and ends.
"""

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

_MAX_STALE_ELEMENTS = 16
"""Maximum number of elements in a reduction that may use stale values from other ranks instead of waiting."""


class EpochPhase(Enum):
    """The current phase of the script's training loop.

    BETWEEN_EPOCHS --backward--> HAS_GRADIENTS --update--> HAS_UPDATED --end of the loader--> BETWEEN_EPOCHS --> OVER
                                       ^                        |
                                       +--------backward--------+
    """

    BETWEEN_EPOCHS = auto()
    """Also the phase before the first epoch."""
    HAS_GRADIENTS = auto()
    """After a backward pass. Skipped with `gosgd.attach`, where backward passes are not tracked."""
    HAS_UPDATED = auto()
    OVER = auto()


class Progress(NamedTuple):
    """The point from which a later job can resume a load-balanced training run.

    Attributes:
        batches: mean number of batches per rank that have been consumed in the epoch of `position`.
        accumulation: number of micro-batches per optimizer step.
    """

    position: Position
    batches: int
    accumulation: int


class Training(Listener):
    """Tracks the script's loop through one training run. A script may have several runs in sequence.

    Args:
        number: index of this training run within the script, starting at 1.
        model: a module that contains all exchanged modules.
        member: the worker's exchange. It is None in all but the first process of a multi-process worker.

    Attributes:
        division: the policy that distributes the current epoch's batches among the ranks.
        current: the iteration over the training loader in the current epoch, if any.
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
        return Position(self.number, END, 0)

    def close(self) -> None:
        self.phase = EpochPhase.OVER
        self.meeting.close()

    # ---- epochs

    def _share_epoch(self, share: list[Any], skipped: int, together: int = 1) -> SharedEpoch:
        """Enable work stealing for this epoch: the loader now draws its batches from a new `SharedEpoch`."""
        assert self.current is not None
        assert self.current.samples is not None
        start = Position(self.number, self._epoch, 0)
        shared = SharedEpoch(self.ranks, self.mode, start, share, self.current.samples, skipped, together)
        self.division = StepsBySpeed(self.ranks, self.mode, self.current, shared, len(share))
        return shared

    def hand_over(self, loader_pass: LoaderPass) -> None:
        """Update the epoch's progress after the training loop has received a batch."""
        self.division.hand_over(loader_pass)

    def finish_pass(self, loader_pass: LoaderPass) -> None:
        """End the epoch if the exhausted loader is the training loader."""
        if loader_pass is self.current:
            self.end_epoch()

    def end_epoch(self, steps_left: int = 0) -> None:
        """Advance the LR schedulers to the end of the epoch, and load the averaged weights into the model."""
        self.meet(END, steps_left)
        self.division.end()
        self.phase, self.division, self.current = EpochPhase.BETWEEN_EPOCHS, EqualSteps(), None

    def meet(self, step: int, steps_left: int = 0) -> None:
        """Wait until all ranks have reached `step` of the current epoch, then load their averaged weights."""
        self.division.before_meeting(steps_left)
        if self.meeting.is_loaded:
            self.meeting.restore()
        self.ranks.move_to(Position(self.number, max(self._epoch, 0), step))
        self._load_consensus()

    def _load_consensus(self) -> None:
        self.meeting.load(0.0 if self.mode.by_speed else RESTART_S)

    def progress(self) -> Progress | None:
        """Return the point where a later job can resume, or None if resuming needs the script's own checkpoint."""
        if not self.mode.by_speed:
            return None
        batches = self.division.used_batches()
        position = Position(self.number, self._epoch, END) if batches == END else self.ranks.own.position
        return Progress(position, batches, self.mode.accumulation)

    # ---- learning rates

    def trains_with(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` updates any of the exchanged weights."""
        return optimizer in self._optimizers or bool(self._parameters & parameters_of(optimizer))

    def step_scheduler(self, scheduler: Any, step: Callable[[], Any], held_back: int = 1) -> None:
        """Handle `scheduler.step()`. With load balancing, follow the global step but defer the epoch's last step."""
        if self.meeting.is_loaded:
            step()
        else:
            self.division.step_scheduler(scheduler, step, held_back)

    def after_scheduler(self, scheduler: Any, has_arguments: bool) -> None:
        """Called after a scheduler has set new learning rates. Does nothing by default."""

    # ---- collective operations

    def situation_of(self, call: CollectiveCall, frame: FrameType) -> Situation | None:
        """Return the context of a collective call, or None if the call must not wait for the other ranks.

        Raises:
            UserError: the collective needs all ranks at the same step, but their step counts already differ.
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
        """Return whether a collective inside a training step can safely complete without the other ranks."""
        return call.name == "barrier"

    def _require_equal_steps(self, obstacle: Obstacle) -> None:
        if not self.mode.meet_obstacle(obstacle):
            raise UserError(
                f"{obstacle.fact}, but fast workers have taken more steps than others; this script needs the same"
                " number of steps on all ranks, so turn off load balancing with gosgd run --steps equal, and use a"
                " DistributedSampler"
            )


def is_small_reduction(call: CollectiveCall) -> bool:
    """Return whether a collective reduces only a few numbers, such as a loss for logging."""
    return call.reduction is not None and sum(tensor.numel() for tensor in call.inputs) <= _MAX_STALE_ELEMENTS


def collective_obstacle(call: CollectiveCall) -> Obstacle:
    return Obstacle(f"the loop calls torch.distributed.{call.name} between its steps", "", is_certain=True)


def parameters_of(optimizer: Optimizer) -> set[int]:
    """Return the ids of the tensors that an optimizer updates."""
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
