"""Keeps per-step LR schedulers in sync with the global step, and detects manual changes of the learning rate."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.optim import Optimizer


@dataclass
class _SchedulerCalls:
    """The call counts of one scheduler in the current epoch.

    Attributes:
        step: the scheduler's original `step` method.
        made: number of times that the original method has run.
        calls: number of times that the script has called `scheduler.step()`.
        batch: the number of the batch at the script's most recent call.
        burst: number of the script's calls during that batch.
        per_step: number of the script's calls per optimizer step. Accelerate makes one call for each rank.
    """

    step: Callable[[], Any]
    made: int = 0
    calls: int = 0
    batch: int = 0
    burst: int = 0
    per_step: int = 1


class TiedSchedulers:
    """Advances the script's LR schedulers according to the global step during one epoch."""

    def __init__(self) -> None:
        self._tied: dict[int, _SchedulerCalls] = {}

    def call(self, scheduler: object, step: Callable[[], Any], batch: int, steps: int | None) -> None:
        """Step a scheduler until it is where it would be under DDP at the current global step.

        Args:
            batch: the number of this rank's current batch.
            steps: number of global steps taken in this epoch, or None without load balancing.
        """
        tied = self._tied.setdefault(id(scheduler), _SchedulerCalls(step))
        tied.calls += 1
        tied.burst = tied.burst + 1 if tied.batch == batch else 1
        tied.batch = batch
        tied.per_step = max(tied.per_step, tied.burst)
        _advance(tied, tied.calls if steps is None else steps * tied.per_step)

    def move_to(self, steps: int) -> None:
        """Advance all schedulers to where they would be after `steps` optimizer steps of this epoch."""
        for tied in self._tied.values():
            _advance(tied, steps * tied.per_step)


def _advance(tied: _SchedulerCalls, calls: int) -> None:
    while tied.made < calls:
        tied.made += 1
        tied.step()


class RateWatch:
    """Detects manual changes of the learning rate, by comparing it with the last recorded value."""

    def __init__(self) -> None:
        self._rates: dict[int, list[Any]] = {}

    def remember(self, optimizers: Iterable[Optimizer]) -> None:
        self._rates |= {id(optimizer): _rates_of(optimizer) for optimizer in optimizers}

    def forget(self) -> None:
        """Allow any change until the next `remember`."""
        self._rates.clear()

    def has_changed(self, optimizer: Optimizer) -> bool:
        pairs = zip(self._rates.get(id(optimizer), ()), _rates_of(optimizer), strict=False)
        return any(old != new for old, new in pairs)


def _rates_of(optimizer: Optimizer) -> list[Any]:
    """Return the learning rates. A GPU tensor stands for its identity and version, as its value would need a sync."""
    rates = [group.get("lr") for group in optimizer.param_groups]
    return [
        (rate.item() if rate.is_cpu else (id(rate), rate._version)) if isinstance(rate, Tensor) else rate
        for rate in rates
    ]
