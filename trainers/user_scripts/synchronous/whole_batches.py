"""Moves whole batches from slow to fast members, if a trainer accumulates batches that cannot be cut.

The sum of the gradients does not depend on who computes a batch, so this is exact for any loss and any loader, and
needs no memory. A rank keeps its first batch, at which the step begins, and its last one, in which DDP sums.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from gosgd.configs.support.errors import UserError
from gosgd.gossip.synchronous.split import Split, SplitOption, SplitState
from gosgd.gossip.weights.state_tree import from_tree, to_tree
from gosgd.trainers.user_scripts.local_steps.step_mode import NOTE
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.tensor_records import decode, encode
from gosgd.trainers.user_scripts.synchronous.lag import Lag
from gosgd.trainers.user_scripts.synchronous.reports import Report

_log = logging.getLogger("gosgd")

_KEPT = 2

WholeBatch = tuple[dict[str, Any], Any]
"""A batch, and the count of items by which its rank would divide its loss."""


@dataclass
class Agreement:
    """What all members know. One that joins gets it from them.

    Attributes:
        counts: the batches of each rank in the next step; empty if none moves.
        is_refused: whether a batch calls a collective operation, so that every rank needs as many.
    """

    split: SplitState = field(default_factory=SplitState)
    lag: Lag = field(default_factory=Lag)
    counts: dict[int, int] = field(default_factory=dict)
    is_refused: bool = False
    is_announced: bool = False


class DivisionByBatches:
    """The division as one rank sees it.

    Attributes:
        accumulation: the batches of each rank in a step; 0 unless a trainer can compute those of other ranks.
        batch_size: the samples in each of them.
        counts: the batches that each rank computes in the present step; empty if none has moved.
        is_computing: whether the trainer is at work on a batch.
    """

    def __init__(self, ranks: Ranks, option: SplitOption) -> None:
        self._ranks = ranks
        self._option = option
        self._split = Split(option)
        self.agreed = Agreement()
        self.accumulation = self.batch_size = 0
        self.counts: dict[int, int] = {}
        self.is_computing = False
        self._offered: list[WholeBatch] = []
        self._taken: list[WholeBatch] = []
        self._number = 0

    @property
    def is_possible(self) -> bool:
        """Whether batches may move."""
        return self.accumulation > _KEPT and self._option != "equal" and not self.agreed.is_refused

    def would_move(self, costs: Sequence[float]) -> bool:
        """Return whether batches would move between ranks that need these times for one."""
        return self.is_possible and len(set(self._counts(costs))) > 1

    def refuse(self) -> None:
        """Leave all batches with their ranks from now on. All members call this in the same step."""
        self.agreed.is_refused, self.agreed.counts = True, {}

    # ---- one step, in the order of the calls

    def offer(self, batches: Sequence[Any], items: Any) -> None:
        """Take note of this rank's batches for the next step."""
        is_usual = len(batches) == self.accumulation and all(isinstance(batch, Mapping) for batch in batches)
        self._offered = [(dict(batch), items) for batch in batches] if is_usual else []
        self._taken, self.counts, self._number = [], {}, 0

    def move(self, members: Collection[int], gather: Callable[[bytes], dict[int, bytearray]], is_cut: bool) -> None:
        """Send and receive batches. All members call this at the beginning of a step.

        Args:
            gather: returns the bytes of each member that has not died meanwhile.
            is_cut: whether this rank still holds batches that were cut before an obstacle was found.
        """
        planned, own = self.agreed.counts, self._ranks.rank
        if list(planned) != sorted(members) or not self.accumulation:
            return
        given = max(0, self.accumulation - planned[own])
        records = gather(_packed(self._offered[1 : 1 + given] if self._offered and not is_cut else None))
        surplus = {rank: _unpacked(record) for rank, record in records.items()}
        if surplus.keys() != planned.keys() or None in surplus.values():
            return
        batches = [batch for rank in planned for batch in surplus[rank] or ()]
        lacking = [rank for rank, count in planned.items() for _ in range(count - self.accumulation)]
        self._taken = [batch for batch, rank in zip(batches, lacking, strict=True) if rank == own]
        self.counts = planned

    def begin_batch(self) -> bool:
        """Take note of this rank's next batch, and return whether it computes that itself."""
        self._number += 1
        given = self.accumulation - self.counts.get(self._ranks.rank, self.accumulation)
        return not 1 < self._number <= 1 + given

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Take note that the trainer is at work on batches in a block."""
        self.is_computing = True
        try:
            yield
        finally:
            self.is_computing = False

    def take(self) -> list[WholeBatch]:
        """Return the batches of other ranks, once."""
        taken, self._taken = self._taken, []
        return taken

    def decide(self, reports: Mapping[int, Report]) -> None:
        """Choose the counts of the next step."""
        agreed, ranks = self.agreed, sorted(reports)
        self._split.state = agreed.split
        counts = [self.counts.get(rank, self.accumulation) for rank in ranks]
        seconds = [reports[rank].seconds for rank in ranks]
        if self._option == "auto" and all(seconds) and self._offered:
            costs = [time / count for time, count in zip(seconds, counts, strict=True)]
            agreed.lag = agreed.lag.after(ranks, costs, max(seconds))
            self._split.observe(ranks, counts, seconds, 1)
        costs = list(self._split.costs(ranks))
        is_wanted = agreed.lag.is_certain or self._option != "auto"
        has_guests = ranks[-1] >= self._ranks.size
        moves = is_wanted and not has_guests and self.would_move(costs)
        agreed.counts = dict(zip(ranks, self._counts(costs), strict=True)) if moves else {}
        if moves and not agreed.is_announced:
            agreed.is_announced = True
            parts = ", ".join(f"{count} on rank {rank}" for rank, count in agreed.counts.items())
            _log.log(NOTE, "batches: the %d batches of a step are divided into %s", sum(agreed.counts.values()), parts)

    def _counts(self, costs: Sequence[float]) -> list[int]:
        """Give each batch to the rank that would end it first."""
        counts = [_KEPT] * len(costs)
        for _ in range((self.accumulation - _KEPT) * len(costs)):
            ends = [(count + 1) * cost for count, cost in zip(counts, costs, strict=True)]
            counts[ends.index(min(ends))] += 1
        return counts


def _packed(batches: list[WholeBatch] | None) -> bytes:
    """Return a record of batches. None stands for a short step, or for batches that cannot be sent."""
    try:
        tree, tensors = to_tree(batches)
    except UserError:
        tree, tensors = to_tree(None)
    _, parts = encode((tree, list(tensors)), list(tensors.values()))  # type: ignore[arg-type]
    return b"".join(parts)


def _unpacked(record: bytearray) -> list[WholeBatch] | None:
    (tree, names), tensors = decode(record)
    batches: list[WholeBatch] | None = from_tree(tree, dict(zip(names, tensors, strict=True)))
    return batches
