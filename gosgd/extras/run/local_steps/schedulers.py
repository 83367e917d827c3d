"""Ties the schedulers that a loop steps after each update to the progress of the job, and finds other changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.optim import Optimizer


@dataclass
class _Tied:
    """A scheduler in the current epoch.

    Attributes:
        step: its own method.
        made: calls of this method.
        calls: calls by the script, of which `burst` have come since the batch `batch`.
        per_step: calls by the script for one update. Accelerate makes one for each rank.
    """

    step: Callable[[], Any]
    made: int = 0
    calls: int = 0
    batch: int = 0
    burst: int = 0
    per_step: int = 1


class TiedSchedulers:
    """The schedulers that a script steps during one epoch."""

    def __init__(self) -> None:
        self._tied: dict[int, _Tied] = {}

    def call(self, scheduler: object, step: Callable[[], Any], batch: int, steps: int | None) -> None:
        """Step a scheduler until it has had as many steps as it would with DDP at the job's progress.

        Args:
            batch: number of this rank's current batch.
            steps: that the job has made in this epoch, or None if the steps are equal.
        """
        tied = self._tied.setdefault(id(scheduler), _Tied(step))
        tied.calls += 1
        tied.burst = tied.burst + 1 if tied.batch == batch else 1
        tied.batch = batch
        tied.per_step = max(tied.per_step, tied.burst)
        _advance(tied, tied.calls if steps is None else steps * tied.per_step)

    def move_to(self, steps: int) -> None:
        """Step all schedulers until they are where they would be after a number of steps in this epoch."""
        for tied in self._tied.values():
            _advance(tied, steps * tied.per_step)


def _advance(tied: _Tied, calls: int) -> None:
    while tied.made < calls:
        tied.made += 1
        tied.step()


class RateWatch:
    """Notices learning rates that the script has set itself, because they differ from those that were remembered."""

    def __init__(self) -> None:
        self._rates: dict[int, list[Any]] = {}

    def remember(self, optimizers: Iterable[Optimizer]) -> None:
        """Record the current learning rates."""
        self._rates |= {id(optimizer): _rates_of(optimizer) for optimizer in optimizers}

    def forget(self) -> None:
        """Allow any change until the next `remember`."""
        self._rates.clear()

    def has_changed(self, optimizer: Optimizer) -> bool:
        """Return whether a learning rate is another one now. Tensors are not read, which would wait for a GPU."""
        pairs = zip(self._rates.get(id(optimizer), ()), _rates_of(optimizer), strict=False)
        return any(old is not new and (isinstance(old, Tensor) or old != new) for old, new in pairs)


def _rates_of(optimizer: Optimizer) -> list[Any]:
    return [group.get("lr") for group in optimizer.param_groups]
