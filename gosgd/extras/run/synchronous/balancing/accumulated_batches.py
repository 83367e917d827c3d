"""Moves accumulated batches from slow to fast members, if a trainer's batches cannot be cut into rows.

The sum of the gradients does not depend on who computes a batch, so this is exact for any loss and any loader, and
needs no memory.
"""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

import safetensors.torch
from torch import Tensor

from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.synchronous.balancing.division import Division, Mode, MovedWorkError
from gosgd.extras.run.synchronous.balancing.ledger import MovedWork, WorkLedger
from gosgd.extras.run.synchronous.step.step_group import GroupMember, StepGroup
from gosgd.gossip.weights.state_tree import from_tree, to_tree
from gosgd.utils.errors import UserError


class MovedBatch(NamedTuple):
    """A batch that moves.

    Attributes:
        number: in the ledger, and the seed of its random numbers.
        items: the count by which its rank would divide its loss.
    """

    number: int
    inputs: dict[str, Any]
    items: Any


class AccumulatedBatches:
    """Sends and receives the accumulated batches of the current step.

    Attributes:
        has_moved: whether batches have moved in this step.
        redo: computes a batch again, and adds its gradient times a factor. The trainer sets it.
    """

    def __init__(
        self, ranks: Ranks, division: Division, group: StepGroup, ledger: WorkLedger, log: Callable[..., None]
    ):
        self._ranks = ranks
        self._division = division
        self._group = group
        self._ledger = ledger
        self._log = log
        self._offered: list[tuple[dict[str, Any], Any]] = []
        self._taken: list[MovedBatch] = []
        self._members: dict[int, GroupMember] = {}
        self._given = self._number = 0
        self._is_computing = self.has_moved = False
        self.redo: Callable[[MovedBatch, float], None] = lambda batch, factor: None

    @contextlib.contextmanager
    def with_accumulation(self, batches: int) -> Iterator[None]:
        """Allow batches to move in a block, in which a trainer accumulates `batches` of them for each step."""
        self._division.accumulation = batches
        try:
            yield
        finally:
            self._division.accumulation, self.has_moved = 0, False

    @property
    def mode(self) -> Mode:
        """Whether rows, accumulated batches or nothing can move in the job."""
        return self._division.plan.mode

    # ---- one step, in the order of the calls

    def offer(self, batches: Sequence[Any], items: Any) -> None:
        """Store this rank's batches for the next step, so that `move` can send some of them."""
        is_usual = len(batches) == self._division.accumulation and all(isinstance(one, Mapping) for one in batches)
        self._offered = [(dict(batch), items) for batch in batches] if is_usual else []
        self._taken, self._given, self._number, self.has_moved = [], 0, 0, False

    def move(self) -> None:
        """Send and receive batches. All members call this at the beginning of a step."""
        plan, own = self._division.plan, self._ranks.rank
        if plan.mode is not Mode.BATCHES or not plan.transfers:
            return
        count = sum(one.units for one in plan.transfers if one.owner == own)
        given = [MovedBatch(self._ledger.new_number(), *offered) for offered in self._offered[1 : 1 + count]]
        records = self._group.gather_bytes(_packed(given if self._offered else None))
        surplus = {rank: _unpacked(record) for rank, record in records.items()}
        if surplus.keys() != plan.parts.keys() or None in surplus.values():
            return
        queues = {rank: iter(batches or ()) for rank, batches in surplus.items()}
        moved = [(one.helper, next(queues[one.owner])) for one in plan.transfers for _ in range(one.units)]
        self._taken = [batch for helper, batch in moved if helper == own]
        for batch in (*given, *self._taken):
            self._ledger.add(MovedWork(batch.number, bool(given), None, functools.partial(self.redo, batch)))
        self._given, self._members = len(given), dict(self._group.members)
        self.has_moved = True
        self._division.note_move()
        batches = plan.units * len(plan.parts)
        line = (
            f"batches: for load balancing, the {batches} micro-batches of a step are divided into"
            f" {self._division.describe(plan.units)}"
        )
        self._log(line, key="moved-batches")

    def begin_batch(self) -> bool:
        """Advance to this rank's next batch, and return False if a helper computes it."""
        self._number += 1
        return not 1 < self._number <= 1 + self._given

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Mark a block in which the trainer computes batches, where collective operations keep them from moving."""
        self._is_computing = True
        try:
            yield
        finally:
            self._is_computing = False

    def take(self) -> list[MovedBatch]:
        """Return the batches of other ranks, once."""
        taken, self._taken = self._taken, []
        return taken

    def note_operation(self, call: CollectiveCall, is_for_log: bool) -> bool:
        """Return whether all ranks call a collective operation equally often. One in the loss forbids moves.

        Raises:
            MovedWorkError: they do not, and the script needs its result.
        """
        if not self._is_computing:
            return True
        if not is_for_log:
            reason = f"the loss calls torch.distributed.{call.name}"
            if self.has_moved:
                raise MovedWorkError(reason)
            self._division.forbid_batches(reason)
        return not self.has_moved

    @property
    def has_same_members(self) -> bool:
        """Whether batches have moved in this step, and no member has come or gone since."""
        return self.has_moved and self._group.members == self._members

    def values_of_members(self, own: Any) -> list[Any]:
        """All-gather a small JSON value among the members."""
        return self._group.gather(own)


def _packed(batches: list[MovedBatch] | None) -> bytes:
    """Return a record of batches. None stands for a short step, or for batches that cannot be sent."""
    try:
        tree, tensors = to_tree(None if batches is None else [list(batch) for batch in batches])
    except UserError:
        tree, tensors = to_tree(None)
    # gloo does not authenticate the sender, so this is no pickle. safetensors refuses tensors that share memory.
    copies = {name: cast(Tensor, one).detach().to("cpu", copy=True).contiguous() for name, one in tensors.items()}
    return json.dumps(tree).encode() + b"\n" + safetensors.torch.save(copies)


def _unpacked(record: bytearray) -> list[MovedBatch] | None:
    tree, _, tensors = bytes(record).partition(b"\n")
    batches = from_tree(json.loads(tree), safetensors.torch.load(tensors))
    return None if batches is None else [MovedBatch(*batch) for batch in batches]
