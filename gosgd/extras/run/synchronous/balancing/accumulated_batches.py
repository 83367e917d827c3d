"""Offloads whole micro-batches from slow to fast ranks, for trainers whose batches cannot be split by sample.

The summed gradient does not depend on which rank computes a micro-batch, so this is exact for any loss and any data
loader, and needs no additional activation memory.
"""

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
    """A micro-batch that is offloaded to another rank.

    Attributes:
        number: its ID in the `WorkLedger`, which is also its random seed.
        items: the Trainer's `num_items_in_batch` on the original rank, by which the loss is divided.
    """

    number: int
    inputs: dict[str, Any]
    items: Any


class AccumulatedBatches:
    """Sends and receives the offloaded micro-batches of the current step.

    Attributes:
        has_moved: whether any micro-batch was offloaded in this step.
        redo: recomputes a micro-batch and accumulates its gradient, scaled by a factor. Set by the Trainer patch.
    """

    def __init__(
        self, ranks: Ranks, division: Division, group: StepGroup, ledger: WorkLedger, log: Callable[..., None]
    ):
        self._ranks = ranks
        self._division = division
        self._group = group
        self._ledger = ledger
        self._log = log
        self._local_batches: list[tuple[dict[str, Any], Any]] = []
        self._received: list[MovedBatch] = []
        self._members: dict[int, GroupMember] = {}
        self._offloaded_count = self._batch_count = 0
        self._is_computing = self.has_moved = False
        self.redo: Callable[[MovedBatch, float], None] = lambda batch, factor: None

    @contextlib.contextmanager
    def with_accumulation(self, batches: int) -> Iterator[None]:
        """Allow micro-batches to be offloaded in this context, where a trainer accumulates `batches` per step."""
        self._division.accumulation = batches
        try:
            yield
        finally:
            self._division.accumulation, self.has_moved = 0, False

    @property
    def mode(self) -> Mode:
        return self._division.plan.mode

    # ---- one step, in the order of the calls

    def offer(self, batches: Sequence[Any], items: Any) -> None:
        """Store this rank's micro-batches for the next step, so that `move` can offload some of them."""
        is_usual = len(batches) == self._division.accumulation and all(isinstance(one, Mapping) for one in batches)
        self._local_batches = [(dict(batch), items) for batch in batches] if is_usual else []
        self._received, self._offloaded_count, self._batch_count, self.has_moved = [], 0, 0, False

    def move(self) -> None:
        """Exchange the offloaded micro-batches. All ranks must call this at the start of a step."""
        plan, own_rank = self._division.plan, self._ranks.rank
        if plan.mode is not Mode.BATCHES or not plan.transfers:
            return
        count = sum(one.units for one in plan.transfers if one.owner == own_rank)
        offloaded = [MovedBatch(self._ledger.new_number(), *offered) for offered in self._local_batches[1 : 1 + count]]
        records = self._group.gather_bytes(_serialize(offloaded if self._local_batches else None))
        surplus = {rank: _deserialize(record) for rank, record in records.items()}
        if surplus.keys() != plan.parts.keys() or None in surplus.values():
            return
        queues = {rank: iter(batches or ()) for rank, batches in surplus.items()}
        moved = [(one.helper, next(queues[one.owner])) for one in plan.transfers for _ in range(one.units)]
        self._received = [batch for helper, batch in moved if helper == own_rank]
        for batch in (*offloaded, *self._received):
            self._ledger.add(MovedWork(batch.number, bool(offloaded), None, functools.partial(self.redo, batch)))
        self._offloaded_count, self._members = len(offloaded), dict(self._group.members)
        self.has_moved = True
        self._division.note_move()
        batches = plan.units * len(plan.parts)
        line = (
            f"batches: for load balancing, the {batches} micro-batches of a step are divided into"
            f" {self._division.describe(plan.units)}"
        )
        self._log(line, key="moved-batches")

    def begin_batch(self) -> bool:
        """Advance to this rank's next micro-batch, and return False if it has been offloaded."""
        self._batch_count += 1
        return not 1 < self._batch_count <= 1 + self._offloaded_count

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Enclose the trainer's computation of micro-batches. A collective inside this context disables offloading."""
        self._is_computing = True
        try:
            yield
        finally:
            self._is_computing = False

    def take(self) -> list[MovedBatch]:
        """Return the micro-batches received from other ranks. Later calls in the same step return an empty list."""
        taken, self._received = self._received, []
        return taken

    def note_operation(self, call: CollectiveCall, is_for_log: bool) -> bool:
        """Return whether all ranks take part in this collective. A collective in the loss disables offloading.

        Raises `MovedWorkError` if the loss needs the collective, but this step has already offloaded micro-batches.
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
        """Whether micro-batches were offloaded in this step, and no rank has joined or left since."""
        return self.has_moved and self._group.members == self._members

    def values_of_members(self, own: Any) -> list[Any]:
        return self._group.gather(own)


def _serialize(batches: list[MovedBatch] | None) -> bytes:
    """Serialize micro-batches, or serialize None if the step has too few of them or they cannot be sent."""
    try:
        tree, tensors = to_tree(None if batches is None else [list(batch) for batch in batches])
    except UserError:
        tree, tensors = to_tree(None)
    # Avoid pickle, because gloo does not authenticate the sender. Copy, because safetensors rejects shared storage.
    copies = {name: cast(Tensor, one).detach().to("cpu", copy=True).contiguous() for name, one in tensors.items()}
    return json.dumps(tree).encode() + b"\n" + safetensors.torch.save(copies)


def _deserialize(record: bytearray) -> list[MovedBatch] | None:
    tree, _, tensors = bytes(record).partition(b"\n")
    batches = from_tree(json.loads(tree), safetensors.torch.load(tensors))
    return None if batches is None else [MovedBatch(*batch) for batch in batches]
