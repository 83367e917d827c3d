"""Learning-rate schedules as pure functions of the step.

Schedules follow the global step, so all workers use the same learning rate. A registered schedule is a function
`(config, step, total_steps) -> decay` in [0, 1]; `build` adds the warm-up.
"""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import AfterValidator
from torch.optim import Optimizer

from gosgd.configs.component_registry import Custom, Registry
from gosgd.configs.schema_base import Config, Field
from gosgd.configs.user_components import check_call, import_callable
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

Schedule = Callable[[int, int], float]
SCHEDULES: Registry[Callable[[Any, int, int], float]] = Registry("schedule")


def _check_step_or_fraction(value: int | float) -> int | float:
    if (value >= 1) if isinstance(value, int) else (0 < value < 1):
        return value
    raise UserError(
        f"got {value}, expected a whole number of steps (at least 1) or a fraction of the run between 0 and 1"
    )


StepOrFraction = Annotated[int | float, AfterValidator(_check_step_or_fraction)]


def resolve_step(step_or_fraction: int | float, total_steps: int) -> int:
    """Convert to a step number: an int is already a step, and a float is a fraction of `total_steps`."""
    return step_or_fraction if isinstance(step_or_fraction, int) else max(1, round(step_or_fraction * total_steps))


class ScheduleConfig(Config):
    """Options of every schedule.

    Args:
        warmup: linear warm-up steps, during which the learning rate is scaled by (step + 1) / (warmup + 1).
    """

    name: str
    warmup: int = Field(0, ge=0)


class ConstantConfig(ScheduleConfig):
    """A constant learning rate after the warm-up."""

    name: Literal["constant"] = "constant"


class MultistepConfig(ScheduleConfig):
    """Multiply the learning rate by `gamma` at each of the `milestones`.

    Args:
        milestones: steps at which the learning rate decays, or fractions of the run if they are below 1.
        gamma: learning rate multiplier at each milestone.
    """

    name: Literal["multistep"] = "multistep"
    milestones: list[StepOrFraction] = Field([0.5, 0.75], min_length=1)
    gamma: float = Field(0.1, ge=0, le=1)


class ExponentialConfig(ScheduleConfig):
    """Multiply the learning rate by `gamma` at regular intervals.

    Args:
        gamma: learning rate multiplier at each decay.
        every: steps between decays, or a fraction of the run if it is below 1.
    """

    name: Literal["exponential"] = "exponential"
    gamma: float = Field(0.97, ge=0, le=1)
    every: StepOrFraction = 0.01


class CosineConfig(ScheduleConfig):
    """Cosine annealing from the end of the warm-up to `floor` at the end of the run.

    Args:
        floor: final learning rate, as a fraction of `lr`.
    """

    name: Literal["cosine"] = "cosine"
    floor: float = Field(0.01, ge=0, le=1)


@SCHEDULES.register(ConstantConfig)
def constant(config: ConstantConfig, step: int, total_steps: int) -> float:
    return 1.0


@SCHEDULES.register(MultistepConfig)
def multistep(config: MultistepConfig, step: int, total_steps: int) -> float:
    milestones_passed = sum(step >= resolve_step(milestone, total_steps) for milestone in config.milestones)
    return config.gamma**milestones_passed


@SCHEDULES.register(ExponentialConfig)
def exponential(config: ExponentialConfig, step: int, total_steps: int) -> float:
    decay: float = config.gamma ** (step // resolve_step(config.every, total_steps))
    return decay


@SCHEDULES.register(CosineConfig)
def cosine(config: CosineConfig, step: int, total_steps: int) -> float:
    """floor + (1 − floor) · (1 + cos πx) / 2, where x is the completed fraction of the steps after the warm-up."""
    progress = (step - config.warmup) / max(1, total_steps - config.warmup)
    return config.floor + (1 - config.floor) * (1 + math.cos(math.pi * min(1.0, max(0.0, progress)))) / 2


if TYPE_CHECKING:
    AnySchedule = ScheduleConfig | Custom
else:
    AnySchedule = SCHEDULES.field()


def build(config: ScheduleConfig | Custom) -> Schedule:
    """Build the function `lr_factor(step, total_steps)`, which returns the multiplier of the learning rate.

    Args:
        config: options of a registered schedule, whose factor is in (0, 1], or of a custom function, which is called
            with step, total_steps and the options.

    Raises:
        UserError: the custom function cannot be imported or called.
    """
    if not isinstance(config, ScheduleConfig):
        return _build_custom_schedule(config)
    decay_fn = SCHEDULES.get(config.name)

    def lr_factor(step: int, total_steps: int) -> float:
        warmup_factor = min(1.0, (step + 1) / (config.warmup + 1))
        return max(warmup_factor * decay_fn(config, step, total_steps), sys.float_info.min)

    return lr_factor


def check_warmup(config: ScheduleConfig | Custom, total_steps: int) -> None:
    """Log a warning if the learning rate warm-up is longer than the whole run."""
    if isinstance(config, ScheduleConfig) and config.warmup > total_steps:
        peak_factor = total_steps / (config.warmup + 1)
        _log.warning(
            f"optimizer.schedule.warmup: got {config.warmup:,} steps in a run of {total_steps:,} steps per worker, so"
            f" the learning rate rises to only {peak_factor:.0%} of optimizer.lr; shorten the warm-up to reach the full"
            " learning rate"
        )


def _build_custom_schedule(config: Custom) -> Schedule:
    path, options = config.path, config.options()
    schedule_fn = import_callable(SCHEDULES.kind, path, "a function of step, total_steps")
    check_call(SCHEDULES.kind, path, schedule_fn, 0, 1, **options)

    def lr_factor(step: int, total_steps: int) -> float:
        result = schedule_fn(step, total_steps, **options)
        try:
            value = float(result)
        except TypeError, ValueError:
            value = math.nan
        if not 0 <= value < math.inf:
            raise UserError(f"schedule {path!r} returned {result!r} at step {step}, expected a finite number >= 0")
        return value

    return lr_factor


class LearningRateScheduler:
    """Learning rate scheduler that sets each parameter group's `lr` to `initial_lr` times the schedule's factor.

    `initial_lr` is copied from `lr` on the first call, and is then saved with the optimizer state.
    """

    def __init__(self, optimizer: Optimizer, schedule: Schedule, total_steps: int) -> None:
        self.optimizer = optimizer
        self.schedule = schedule
        self.total_steps = total_steps

    def set(self, step: int) -> float:
        """Set the learning rate for `step`, counted from 0, and return the factor."""
        lr_factor = self.schedule(step, self.total_steps)
        for group in self.optimizer.param_groups:
            group["lr"] = group.setdefault("initial_lr", group["lr"]) * lr_factor
        return lr_factor
