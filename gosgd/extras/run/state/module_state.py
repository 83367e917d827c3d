"""Decides for each slot whether a recovering rank keeps its own value or takes a peer's, and tracks inexact results.

Periodic checksums show which values change, whether they change mid-step, and whether they are equal on all ranks. A
module outside DDP is matched to its saved state by the source lines that created it.
"""

import itertools
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.journal.stand_ins import Origin, StandIns
from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.state.built_objects import BuiltObjects
from gosgd.extras.run.state.changes import Changes
from gosgd.extras.run.state.flat_values import FlatValue
from gosgd.extras.run.state.own_record import OwnRecord, RecordedValue, Selection, needs_record
from gosgd.extras.run.state.slot_index import SlotIndex
from gosgd.extras.run.state.slots import Slot, SlotKind


class Flaw(Enum):
    """Why the value of a slot may be wrong after a recovery."""

    NOT_SHARED = auto()
    """The rank's journal does not have the value, and a peer's value may differ."""
    MID_STEP = auto()
    """The peer had already changed the value during the step that this rank repeats."""
    NO_MODULE = auto()
    """The saved value belongs to a module that the script has not rebuilt from the same source lines."""


class SentSlot(NamedTuple):
    """A slot as stored in a snapshot or a checkpoint. The first four fields are copied from `Slot`.

    Attributes:
        is_mid_step: whether the value may have changed since the start of the sender's step.
        tree, tensors: see `FlatValue`. If `tensors` is None, the value is stored among the snapshot's weights.
    """

    kind: int
    is_shared: bool | None
    changes_in_step: bool
    is_replaced: bool
    is_mid_step: bool
    tree: list[Any]
    tensors: list[Tensor] | None


class ModuleState:
    """Records, sends and restores the parameters, buffers and attributes of all modules in one process.

    `is_mid_step` returns whether this rank is between a step's first forward pass and its first optimizer step.

    Attributes:
        own: during a replay, the slots that were restored from this rank's own journal for the current position.
        flaws: for each slot that the last recovery may have restored wrongly, its name and the reason.
        sender: the rank whose state was last passed to `write`.
    """

    def __init__(
        self,
        built: BuiltObjects,
        board: Board,
        rank: int,
        ranks: int,
        stand_ins: StandIns,
        is_mid_step: Callable[[], bool],
    ) -> None:
        self.index = SlotIndex(built)
        self.changes = Changes(self.index, board, rank, ranks)
        self.device = CPU
        self._rank = self.sender = rank
        self.stand_ins = stand_ins
        self._is_mid_step = is_mid_step
        self._selection, self._selected_at = Selection((), ()), -1
        self._step_start_record: OwnRecord | None = None
        self.own: set[Slot] = set()
        self.flaws: dict[str, Flaw] = {}

    def add_optimizer(self, optimizer: Optimizer, name: str) -> None:
        """Track an optimizer that updates tensors outside DDP. Call this before each of its steps.

        Only an optimizer that also updates a DDP model already has a `name`. If `name` is empty, one is generated.
        """
        optimizers = self.index.optimizers
        if not any(optimizer is known for known in optimizers.values()):
            numbered = (f"{type(optimizer).__name__} {number}" for number in itertools.count(1))
            optimizers[name or next(one for one in numbered if one not in optimizers)] = optimizer
            self.changes.search_if_rare()
        self.skip_update((SlotKind.LOCAL,))

    # ---- per-rank state in the journal

    def record(self, begins_step: bool, trains: bool = True) -> OwnRecord | None:
        """Copy the values that a peer could not provide. During a replay, copy only the slots in `own`."""
        if not trains:
            self.own = set(filter(self.is_own, self.own))
            self._selection, self._selected_at = Selection(self.own, list(self.flaws)), -1
        elif self._selected_at != self.changes.version:
            slots = self.index.slots.values()
            unshared = [one.name for one in slots if one.is_shared is False and one.is_skipped and one.tensors]
            self._selection, self._selected_at = Selection(filter(needs_record, slots), unshared), self.changes.version
        record = self._selection.record()
        if begins_step:
            self._step_start_record = record
        return record

    def record_buffers(self) -> OwnRecord | None:
        """Copy the buffers that may differ from those of a peer."""
        slots = (one for one in self.index.slots.values() if one.kind is SlotKind.BUFFER)
        return Selection((one for one in slots if needs_record(one) or one in self.own), ()).record()

    def restore(self, values: Mapping[str, RecordedValue]) -> set[Slot]:
        """Assign recorded values to the script's variables, and return the slots that were restored."""
        if not values.keys() <= self.index.slots.keys():
            self.changes.search()
        restored = set()
        for name, (kind, is_replaced, value) in values.items():
            if (slot := self.index.find(name, kind)) is not None:
                slot.is_replaced |= is_replaced
                if self._set(slot, value):
                    restored.add(slot)
        return restored

    def restore_own(self, values: Mapping[str, RecordedValue], omitted: Iterable[str] = ()) -> None:
        """Restore the values from this rank's journal. `write` will not overwrite them with a peer's values."""
        self.own = self.restore(values)
        self.flaws |= dict.fromkeys(omitted, Flaw.NOT_SHARED)
        for slot in self.own:
            self.flaws.pop(slot.name, None)

    def skip_update(self, kinds: Collection[SlotKind] = (SlotKind.LOCAL, SlotKind.TRAINED)) -> None:
        """Mark as stale the restored slots that a skipped optimizer step would have changed."""
        updated = {slot for slot in self.own if slot.kind in kinds}
        self.own -= updated
        self.flaws |= {slot.name: Flaw.NOT_SHARED for slot in sorted(updated, key=lambda slot: slot.name)}
        self.stand_ins.mark((slot.get() for slot in updated), Origin.COMMON)

    def is_own(self, slot: Slot) -> bool:
        """Return whether a slot was restored from this rank's journal, and has not received a placeholder since."""
        return slot in self.own and not self._has_stand_in(slot)

    def _has_stand_in(self, slot: Slot) -> bool:
        return bool(self.stand_ins.origin(slot.flatten().tensors))

    def _set(self, slot: Slot, value: FlatValue) -> bool:
        if is_set := slot.set(value, self.device):
            self.stand_ins.clear(slot.flatten().tensors)
        return is_set

    # ---- snapshots and checkpoints

    def scan(self) -> None:
        """Find the slots that were constant but have changed since the last scan. This reads all constant tensors."""
        changes = self.changes
        if self._is_mid_step():
            changes.poll_in_step(has_updated=False)
        changes.compare()
        changes.search()
        changes.scan([slot for slot in self.index.slots.values() if not slot.is_active])
        changes.poll(in_step=False)

    def read(self, weights: dict[str, Tensor]) -> dict[str, Any]:
        """Return the non-constant slots, with their values from the start of the step where those were recorded.

        `weights` holds the tensors already in the snapshot. Its entries are also replaced by their recorded values.
        """
        is_mid_step = self._is_mid_step()
        recorded = self._step_start_record.values() if is_mid_step and self._step_start_record is not None else {}
        unchanged = {slot.name for slot in self.changes.first_in_step if is_mid_step}
        slots = {}
        for name, slot in self.index.slots.items():
            if not slot.has_changed or name in unchanged:
                continue
            tree, tensors = recorded[name].value if name in recorded else slot.flatten()
            is_newer = is_mid_step and slot.changes_in_step and name not in recorded
            if is_weight := name in weights and tree[0] == "tensor":
                weights[name] = tensors[0].detach().requires_grad_(weights[name].requires_grad)
            elif slot.kind is SlotKind.ATTRIBUTE and slot.changes_in_step and slot.is_shared is False:
                tree, tensors = ["opaque"], []  # per-rank temporaries, such as attention maps, are useless to peers
            facts = int(slot.kind), slot.is_shared, slot.changes_in_step, slot.is_replaced, is_newer
            slots[name] = tuple(SentSlot(*facts, tree, None if is_weight else [one.detach() for one in tensors]))
        return {"rank": self._rank, "slots": slots, "unchanged": sorted(unchanged)}

    def write(self, state: Mapping[str, Any], weights: Mapping[str, Tensor], is_at_step: bool) -> Collection[str]:
        """Load the result of another process's `read`. Return the names of the `weights` that the caller must skip.

        `is_at_step` tells whether both processes are at the start of the same step.
        """
        self.changes.search()
        self.sender = state["rank"]
        for name, fields in state["slots"].items():
            sent = SentSlot(*fields)
            if (slot := self.index.find(name, SlotKind(sent.kind))) is None:
                if "@" in name and sent.tensors and (sent.is_shared or self.sender == self._rank):
                    self.flaws[name] = Flaw.NO_MODULE
                continue
            if self.flaws.get(name) is Flaw.NO_MODULE:  # the script has built it since the last load
                del self.flaws[name]
            slot.has_changed = slot.is_active = True
            slot.is_shared, slot.changes_in_step = sent.is_shared, sent.changes_in_step
            slot.is_replaced |= sent.is_replaced
            value = FlatValue(sent.tree, [weights[name]] if sent.tensors is None else sent.tensors)
            if self.is_own(slot) or self._is_replayed(slot, value):
                self.flaws.pop(name, None)
            # Load a value such as a counter only at the start of a step. Elsewhere, the script may yet increment it.
            elif value.tensors or value.is_opaque or is_at_step:
                self._load_sent_value(slot, value, sent.is_mid_step)
        self._accept_constants({name.partition(".")[0] for name in state["slots"] if not name[0].isdigit()})
        return {*(state["slots"].keys() & self.index.slots.keys()), *state["unchanged"]}

    def write_weight(self, name: str, tensor: Tensor, value: Tensor) -> None:
        """Copy a weight that `write` did not handle, unless it was restored from this rank's own journal."""
        if (slot := self.index.slots.get(name)) is None or not self.is_own(slot):
            with torch.inference_mode(tensor.is_inference()):
                tensor.data.copy_(value)
            self.stand_ins.clear([tensor])

    def _accept_constants(self, roots: Collection[str]) -> None:
        """Clear the placeholder mark from unchanged slots in the modules named by `roots`.

        For example, the EMA of an unused parameter is not sent, and is correct even if computed from stale weights.
        """
        slots = (one for one in self.index.slots.values() if one.name.partition(".")[0] in roots)
        constant = [one for one in slots if not one.has_changed and self._has_stand_in(one)]
        self.changes.scan(constant)
        self.stand_ins.clear(one.get() for one in constant if not one.has_changed)

    def _is_replayed(self, slot: Slot, theirs: FlatValue) -> bool:
        """Return whether the replay has recomputed the slot's value itself, as it does for a metric."""
        if slot.is_skipped or self._has_stand_in(slot) or (slot.is_shared and theirs.tensors):
            return False
        return not (slot.changes_in_step and isinstance(slot.get(), Tensor))  # a backward pass may write to it

    def _load_sent_value(self, slot: Slot, value: FlatValue, is_mid_step: bool) -> None:
        is_right = slot.counts_as_shared or self.sender == self._rank
        if is_right and not is_mid_step and self._set(slot, value):
            self.flaws.pop(slot.name, None)
        elif slot.is_parameter or slot.is_shared is False or not _are_equal(slot.flatten(), value):
            self.flaws[slot.name] = Flaw.MID_STEP if is_right and is_mid_step else Flaw.NOT_SHARED
            if is_right or slot.kind is not SlotKind.ATTRIBUTE:  # a peer's values are closer than the initial ones
                self._set(slot, value)

    def end_replay(self, is_after_update: bool = False) -> dict[str, Flaw]:
        """Resume tracking changes to the slots, and return the `flaws` of this recovery.

        `is_after_update` tells whether the rank rejoins between two optimizer steps of one iteration. A peer then sends
        its current values, not those from the start of the iteration.
        """
        for slot in self.index.slots.values() if is_after_update else ():
            if slot.changes_in_step and slot.is_shared and slot not in self.own:
                self.flaws[slot.name] = Flaw.MID_STEP
        for slot in self.own:
            slot.has_changed = slot.is_active = True
        self.changes.search()
        self.changes.scan(self.index.slots.values())
        self.changes.poll(in_step=False)
        flaws, self.own, self.flaws = self.flaws, set(), {}
        return flaws


def _are_equal(own: FlatValue, theirs: FlatValue) -> bool:
    pairs = zip(own.tensors, theirs.tensors, strict=True)
    return own.tree == theirs.tree and all(torch.equal(one.cpu(), other.cpu()) for one, other in pairs)
