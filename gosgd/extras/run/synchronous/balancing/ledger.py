"""Makes each row count once in an all-reduce of gradients, although ranks die with the work of others.

Owner and helper both note the work that has moved, each with a way to compute it again. The checksums in their reports
cancel if every note has its counterpart among the members. Otherwise the owner adds what no helper has computed, the
helper takes back what no owner has asked for, and the members sum these corrections.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run import deviations
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.synchronous.step.reports import StepReport
from gosgd.extras.run.synchronous.step.step_group import StepGroup, sum_of

_NUMBER_BYTES = 6
"""A float64 holds such a number exactly."""
_MODULUS = 1 << 8 * _NUMBER_BYTES


class MovedWork(NamedTuple):
    """Work whose gradient belongs to one rank, and is computed by another.

    Attributes:
        number: is the same for both.
        model: the number of the model in DDP; None for any.
        redo: adds the gradient times a factor to that of this rank.
    """

    number: int
    is_own: bool
    model: int | None
    redo: Callable[[float], Any]

    @property
    def signed_number(self) -> int:
        """The number for the owner, and its negative for the helper."""
        return self.number if self.is_own else -self.number


class WorkLedger:
    """Lists the work that has moved since the last all-reduce, to correct the gradient if a partner has died."""

    def __init__(self, ranks: Ranks, group: StepGroup) -> None:
        self._ranks = ranks
        self._group = group
        self._entries: list[MovedWork] = []
        self._count = itertools.count()

    def new_number(self) -> int:
        """Return a number that no other work of the job has. It also serves as a seed, and so repeats with the job."""
        own = self._ranks.own
        facts = torch.initial_seed(), self._ranks.rank, own.generation, own.position, next(self._count)
        return int.from_bytes(hashlib.blake2b(repr(facts).encode(), digest_size=_NUMBER_BYTES).digest(), "big")

    def add(self, entry: MovedWork) -> None:
        """Add moved work to the list that the next commit checks."""
        self._entries.append(entry)

    def clear(self, models: Collection[int] | None = None) -> None:
        """Forget the work for some models or for all, because their gradients are summed or discarded."""
        kept = (
            one for one in self._entries if models is not None and one.model is not None and one.model not in models
        )
        self._entries = list(kept)

    def __bool__(self) -> bool:
        return bool(self._entries)

    def _of(self, models: Collection[int]) -> list[MovedWork]:
        return [one for one in self._entries if one.model is None or one.model in models]

    def checksum(self, models: Collection[int]) -> int:
        """Return this rank's term of a sum that is 0 if all work for some models has its counterpart."""
        return sum(one.signed_number for one in self._of(models)) % _MODULUS

    def settle(self, models: Collection[int], parameters: Sequence[Tensor], reports: Iterable[StepReport]) -> None:
        """Clear the list for some models after their all-reduce, and correct `.grad` if a counterpart was missing."""
        entries = self._of(models)
        self.clear(models)
        if sum(int(one.ledger) for one in reports) % _MODULUS:
            self._correct(entries, parameters)

    def _correct(self, entries: Sequence[MovedWork], parameters: Sequence[Tensor]) -> None:
        group, size = self._group, self._ranks.size
        noted = self._union({one.signed_number for one in entries})
        members = dict(group.members)
        if not members:
            return
        # The group multiplies a sum by size / initial_ranks. So the members' equal gradients keep their value.
        initial_ranks = sum(rank < size for rank in members)
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(initial_ranks / (size * len(members)))
        for one in entries:
            if -one.signed_number not in noted:
                one.redo((1 if one.is_own else -1) / size)
        for index in sorted(self._union({index for index, one in enumerate(parameters) if one.grad is not None})):
            parameter = parameters[index]
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            group.begin(sum_of(parameter.grad)).wait()
        if group.members != members:
            deviations.warn(
                "another rank failed while a step's gradient was being recovered, so that gradient is not exact"
            )

    def _union(self, own: set[int]) -> set[int]:
        return own.union(*map(json.loads, self._group.gather_bytes(json.dumps(list(own)).encode()).values()))
