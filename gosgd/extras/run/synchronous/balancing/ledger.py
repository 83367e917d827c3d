"""Ensures that each sample counts exactly once in the gradient, even if a rank fails during load balancing.

The owner rank, which offloads work, and the helper rank, which computes it, both record that work with a function that
recomputes it. The checksums in the ranks' reports sum to zero if every entry has its counterpart on a live rank.
Otherwise the owner rank adds the gradients that no helper computed, the helper rank subtracts those whose owner is
missing, and the ranks all-reduce the corrected gradients.
"""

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
"""Size of a work ID. Reports are sent as float64, which represents integers of this size exactly."""
_MODULUS = 1 << 8 * _NUMBER_BYTES


class MovedWork(NamedTuple):
    """A ledger entry for samples that belong to one rank but are computed by another.

    Attributes:
        number: the ID of the work, which is the same on both ranks.
        model: the `DDPModel.number` of the model; None if the work may involve any model.
        redo: recomputes the gradient, scales it by a factor, and adds it to this rank's gradient.
    """

    number: int
    is_own: bool
    model: int | None
    redo: Callable[[float], Any]

    @property
    def signed_number(self) -> int:
        """The ID, negated on the rank that computes the work, so that the two ranks' entries cancel."""
        return self.number if self.is_own else -self.number


class WorkLedger:
    """Records the work offloaded since the last all-reduce, to correct the gradient if one of the two ranks fails."""

    def __init__(self, ranks: Ranks, group: StepGroup) -> None:
        self._ranks = ranks
        self._group = group
        self._entries: list[MovedWork] = []
        self._count = itertools.count()

    def new_number(self) -> int:
        """Return an ID that is unique within the job. It is deterministic, because it also serves as a random seed."""
        own = self._ranks.own
        identity = torch.initial_seed(), self._ranks.rank, own.generation, own.position, next(self._count)
        return int.from_bytes(hashlib.blake2b(repr(identity).encode(), digest_size=_NUMBER_BYTES).digest(), "big")

    def add(self, entry: MovedWork) -> None:
        self._entries.append(entry)

    def clear(self, models: Collection[int] | None = None) -> None:
        """Drop the entries of the given models (default: all), after their gradients were reduced or discarded."""
        kept = (
            one for one in self._entries if models is not None and one.model is not None and one.model not in models
        )
        self._entries = list(kept)

    def __bool__(self) -> bool:
        return bool(self._entries)

    def _entries_for(self, models: Collection[int]) -> list[MovedWork]:
        return [one for one in self._entries if one.model is None or one.model in models]

    def checksum(self, models: Collection[int]) -> int:
        """Return this rank's checksum for the models. The ranks' checksums sum to 0 if all entries are matched."""
        return sum(one.signed_number for one in self._entries_for(models)) % _MODULUS

    def settle(self, models: Collection[int], parameters: Sequence[Tensor], reports: Iterable[StepReport]) -> None:
        """After the models' all-reduce, drop their entries, and correct `.grad` if any rank has an unmatched entry."""
        entries = self._entries_for(models)
        self.clear(models)
        if sum(int(one.ledger) for one in reports) % _MODULUS:
            self._correct_gradients(entries, parameters)

    def _correct_gradients(self, entries: Sequence[MovedWork], parameters: Sequence[Tensor]) -> None:
        group, world_size = self._group, self._ranks.size
        recorded = self._gather_union({one.signed_number for one in entries})
        members = dict(group.members)
        if not members:
            return
        # All ranks already hold the same reduced gradient. Pre-scale it so that it keeps its value in the all-reduce
        # below, which sums over the members and multiplies by world_size / initial_ranks.
        initial_ranks = sum(rank < world_size for rank in members)
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(initial_ranks / (world_size * len(members)))
        for one in entries:
            if -one.signed_number not in recorded:
                one.redo((1 if one.is_own else -1) / world_size)
        for index in sorted(
            self._gather_union({index for index, one in enumerate(parameters) if one.grad is not None})
        ):
            parameter = parameters[index]
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            group.begin(sum_of(parameter.grad)).wait()
        if group.members != members:
            deviations.warn(
                "another rank failed while a step's gradient was being recovered, so that gradient is not exact"
            )

    def _gather_union(self, own: set[int]) -> set[int]:
        return own.union(*map(json.loads, self._group.gather_bytes(json.dumps(list(own)).encode()).values()))
