"""The choice between equal steps and more steps for fast workers, and what the user is told about it."""

from __future__ import annotations

import logging
from enum import Enum, auto
from typing import NamedTuple

from torch.optim import Optimizer

from gosgd.extras.run.config import Steps
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.terminal import NOTE

_log = logging.getLogger("gosgd")


class Obstacle(NamedTuple):
    """A reason for equal steps.

    Attributes:
        fact: what the script does.
        remedy: a change that would allow more steps for fast workers and keeps the meaning of the script, if any.
        is_certain: whether they are impossible. Otherwise they are not known to be safe, and the user may insist.
    """

    fact: str
    remedy: str
    is_certain: bool = False


class Choice(Enum):
    """How the steps of a training are divided. An epoch uses `StepsBySpeed` unless the choice is EQUAL at its start.

    OBSERVING --two safe updates--> BY_SPEED --obstacle before a batch has moved--> EQUAL
        +-----------------------------obstacle----------------------------------------^
    """

    OBSERVING = auto()
    """The first steps are equal in any case."""
    BY_SPEED = auto()
    EQUAL = auto()
    """This is final."""


class StepMode:
    """The mode of one training, which all its ranks share.

    Args:
        asked: what the user has chosen.
        is_announced: whether to tell the user about the choice.

    Attributes:
        batches_per_update: that the loop has taken for its first update.
        accumulation: batches in one step by speed; 1 with another choice.
        evaluates_alone: whether this rank has begun an evaluation with its own weights since its last step.
    """

    def __init__(self, ranks: Ranks, training: int, asked: Steps, is_announced: bool = True) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._training = training
        self._is_announced = is_announced and ranks.workers > 1
        self._has_unequal_steps = False
        self._has_warned = False
        self.asked = asked
        self.choice = Choice.OBSERVING
        self.has_been_by_speed = False
        self.batches_per_update = self.accumulation = 1
        self.evaluates_alone = False
        if ranks.own.generation or ranks.is_extra_worker:
            if accumulation := ranks.group.agree(lambda: int(self._board.get(f"by-speed-{training}") or 0)):
                self.choice, self.accumulation, self.has_been_by_speed = Choice.BY_SPEED, accumulation, True
            self.follow_equal()

    @property
    def is_chosen(self) -> bool:
        """Whether the choice between equal steps and steps by speed has been made."""
        return self.choice is not Choice.OBSERVING

    @property
    def by_speed(self) -> bool:
        """Whether fast workers make more steps."""
        return self.choice is Choice.BY_SPEED

    @property
    def is_equal(self) -> bool:
        """Whether equal steps have been chosen."""
        return self.choice is Choice.EQUAL

    def begin_step(self) -> None:
        """Reset `evaluates_alone` at a backward pass, and switch to equal steps if another rank has."""
        self.evaluates_alone = False
        if self.choice is Choice.BY_SPEED:
            self.follow_equal()

    def follow_equal(self) -> None:
        """Make equal steps if another rank has found a reason for them."""
        if self._ranks.group.agree(lambda: self._board.has(f"equal-{self._training}")):
            self.choice = Choice.EQUAL

    def choose_by_speed(self, why: str) -> None:
        """Let fast workers make more steps, each of `accumulation` batches."""
        self.choice = Choice.BY_SPEED
        if self._board.put(f"by-speed-{self._training}", str(self.accumulation).encode()):
            self._log(
                f"steps: by speed, {why}; fast workers take over batches from stragglers, and learning rate schedulers"
                " follow the global step"
            )
        self.follow_equal()
        self.has_been_by_speed = self.by_speed

    def note_unequal_steps(self) -> None:
        """Record that the ranks no longer make the same number of steps."""
        if not self._has_unequal_steps:
            self._has_unequal_steps = True
            self._board.put(f"unequal-{self._training}")

    def meet_obstacle(self, obstacle: Obstacle) -> bool:
        """Choose equal steps, unless the user insists or the steps differ already. Return whether they are equal."""
        if self.is_equal:
            return True
        if (self.asked == "by-speed" and not obstacle.is_certain) or self._board.has(f"unequal-{self._training}"):
            return False
        self.choice = Choice.EQUAL
        if self._board.put(f"equal-{self._training}"):
            remedy = f"; to enable load balancing, {obstacle.remedy}" if obstacle.remedy else ""
            self._log(
                f"steps: equal, because {obstacle.fact}; load balancing is off, so the slowest worker sets the"
                f" pace{remedy}"
            )
        return True

    def meet_or_warn(self, obstacle: Obstacle, consequence: str) -> bool:
        """Switch to equal steps if that is still possible, and otherwise warn once. Return whether they are equal."""
        is_equal = self.meet_obstacle(obstacle)
        if not is_equal and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "%s while fast workers take more steps, so %s; pass --steps equal to turn off load balancing",
                obstacle.fact,
                consequence,
            )
        return is_equal

    def advise(self, optimizer: Optimizer, has_rate_of_ddp: bool) -> None:
        """Tell the user what local steps mean for the model and for an optimizer, at its first update.

        Args:
            has_rate_of_ddp: whether the method is made for DDP's learning rate.
        """
        parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
        is_sparse = any(parameter.grad is not None and parameter.grad.is_sparse for parameter in parameters)
        if is_sparse and self._ranks.workers > 1 and self._board.put("warned-of-sparse-gradients"):
            _log.warning(
                "the model has sparse gradients. Averaging weights dilutes the updates of rare embedding rows, so the"
                " model will be worse than with DDP; use --exchange method=balanced_sync if the network is fast enough"
            )
        if not self._board.put("advised"):
            return
        self._log("method: the workers take local steps and exchange weights, so the model will differ from DDP's")
        advice = (
            "learning rate: each update uses the batch of one worker; begin with the learning rate you use with DDP"
        )
        if "adam" in type(optimizer).__name__.lower():
            advice += (
                ". With Adam and a low learning rate, as in fine-tuning, raising it up to"
                f" {self._ranks.workers**0.5:.1f} times can speed up training, unless it is already near the"
                " stability limit"
            )
        if not has_rate_of_ddp:
            self._log(advice)

    def _log(self, line: str) -> None:
        if self._is_announced:
            _log.log(NOTE, "%s", line)
