"""Decides whether a training run uses load balancing (`by-speed`) or not (`equal`), and logs the decision."""

import logging
from enum import Enum, auto
from typing import NamedTuple

from torch.optim import Optimizer

from gosgd.extras.run.config import Steps
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.terminal import NOTE

_log = logging.getLogger("gosgd")


class Obstacle(NamedTuple):
    """A reason to disable load balancing, so that all ranks take the same number of steps.

    Attributes:
        fact: what the script does, worded for a log message.
        remedy: a change to the script that would allow load balancing without altering its meaning, or "".
        is_certain: True if load balancing is impossible. If False, it is only not known to be safe, and the user can
            force it with `--steps by-speed`.
    """

    fact: str
    remedy: str
    is_certain: bool = False


class Choice(Enum):
    """The state of the load-balancing decision. An epoch uses `StepsBySpeed` unless it starts in state EQUAL.

    OBSERVING --two safe optimizer steps--> BY_SPEED --`Obstacle` before any batch is stolen--> EQUAL
        +-----------------------------------`Obstacle`--------------------------------------------^
    """

    OBSERVING = auto()
    """Undecided. No batches are stolen during the first steps."""
    BY_SPEED = auto()
    EQUAL = auto()
    """Load balancing is off for the rest of the training run."""


class StepMode:
    """Holds the load-balancing decision of one training run, which all ranks share through the board.

    Args:
        asked: the mode that the user requested with `--steps`.
        is_announced: whether to log the decision.

    Attributes:
        batches_per_update: number of batches that the loop consumed before its first optimizer step.
        accumulation: number of micro-batches per optimizer step with load balancing, and otherwise 1.
        evaluates_alone: whether this rank has started to evaluate its local weights since its last step.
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
        """Whether it has been decided if this training run uses load balancing."""
        return self.choice is not Choice.OBSERVING

    @property
    def by_speed(self) -> bool:
        """Whether load balancing is on, so that fast workers take more steps."""
        return self.choice is Choice.BY_SPEED

    @property
    def is_equal(self) -> bool:
        """Whether load balancing has been disabled."""
        return self.choice is Choice.EQUAL

    def begin_step(self) -> None:
        self.evaluates_alone = False
        if self.choice is Choice.BY_SPEED:
            self.follow_equal()

    def follow_equal(self) -> None:
        """Disable load balancing if another rank has disabled it."""
        if self._ranks.group.agree(lambda: self._board.has(f"equal-{self._training}")):
            self.choice = Choice.EQUAL

    def choose_by_speed(self, why: str) -> None:
        """Enable load balancing, publish the number of micro-batches per step, and log the reason `why`."""
        self.choice = Choice.BY_SPEED
        if self._board.put(f"by-speed-{self._training}", str(self.accumulation).encode()):
            self._log(
                f"steps: by speed, {why}; fast workers take over batches from stragglers, and learning rate schedulers"
                " follow the global step"
            )
        self.follow_equal()
        self.has_been_by_speed = self.by_speed

    def note_unequal_steps(self) -> None:
        """Record on the board that the ranks' step counts differ, so load balancing can no longer be disabled."""
        if not self._has_unequal_steps:
            self._has_unequal_steps = True
            self._board.put(f"unequal-{self._training}")

    def meet_obstacle(self, obstacle: Obstacle) -> bool:
        """Try to disable load balancing, and return whether it is off.

        It stays on if the ranks' step counts already differ, or if the user forced it and `obstacle` is not certain.
        """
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
        """Disable load balancing if that is still possible, or else warn once. Return whether it is off."""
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
        """Log how local steps affect the model and the learning rate. Called at an optimizer's first step.

        Args:
            has_rate_of_ddp: whether the method is designed for DDP's learning rate, so that no advice on it is needed.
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
