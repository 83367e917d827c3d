"""Per-rank module state, which a rank journals at each step start and all-reduce because no peer could provide it."""

import itertools
import json
import math
import operator
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.journal.frames import Entry, describe, tensor_of
from gosgd.extras.run.journal.stand_ins import is_plain
from gosgd.extras.run.state.flat_values import FlatValue
from gosgd.extras.run.state.slots import Slot, SlotKind

OWN_BYTES = 2**20
_MAX_REPORTED_OMISSIONS = 4
_TENSOR_SIGNATURE = operator.attrgetter("shape", "dtype", "is_cpu")


class RecordedValue(NamedTuple):
    """The value of one slot, with the fields of `Slot` that are needed to restore it."""

    kind: SlotKind
    is_replaced: bool
    value: FlatValue


class OwnRecord(NamedTuple):
    """A copy of the values of some slots, packed for the journal.

    Attributes:
        layout: compressed JSON with the names of the slots and the shapes of their tensors. It rarely changes.
        trees: pairs of slot index and `FlatValue.tree`, for the values that are not single tensors.
        vectors: all tensors, concatenated into one vector per dtype and device.
    """

    layout: bytes
    trees: list[tuple[int, Any]]
    vectors: list[Tensor]

    def entry(self, part_of: Callable[[Tensor], Any]) -> Entry:
        return Entry([self.trees, list(map(describe, self.vectors))], [self.layout, *map(part_of, self.vectors)])

    @classmethod
    def of(cls, entry: Entry) -> OwnRecord:
        return cls(entry.parts[0], entry.about[0], list(map(tensor_of, entry.about[1], entry.parts[1:])))

    def omitted(self) -> list[str]:
        """Return the names of the first few slots that differ between ranks but are not in this record."""
        return list(json.loads(zlib.decompress(self.layout))["omitted"])

    def values(self) -> dict[str, RecordedValue]:
        """Return the values by the names of their slots. Their tensors are views of `vectors`."""
        found, trees, ends = {}, dict(self.trees), [0] * len(self.vectors)
        for number, (name, kind, is_replaced, places) in enumerate(json.loads(zlib.decompress(self.layout))["slots"]):
            tensors = []
            for vector, shape, _ in places:
                start, ends[vector] = ends[vector], ends[vector] + math.prod(shape)
                tensors.append(self.vectors[vector][start : ends[vector]].view(shape))
            tree = trees.get(number) or ["tensor", *describe(tensors[0]), places[0][2]]
            found[name] = RecordedValue(SlotKind(kind), is_replaced, FlatValue(tree, tensors))
        return found


def needs_record(slot: Slot) -> bool:
    """Return whether a slot must be journaled, because a peer, which may be mid-step, might not have its value."""
    if slot.kind >= SlotKind.FROZEN:  # a replay skips the last optimizer step, so recorded weights would be stale
        return slot.changes_in_step
    return slot.has_changed and (slot.changes_in_step or not slot.is_shared or not slot.tensors)


class Selection:
    """Selects as many of the `wanted` slots as fit into `OWN_BYTES`, and copies their values.

    `unshared` names all slots that are known to differ between ranks, so that a record can list the omitted ones.
    """

    def __init__(self, wanted: Iterable[Slot], unshared: Sequence[str]) -> None:
        self._slots = list(wanted)
        self._unshared = unshared
        self._select()

    def _select(self) -> None:
        for slot in self._slots:
            slot.size = max(slot.size, slot.flatten().size)
        ordered = sorted(self._slots, key=lambda slot: (slot.kind, slot.size))
        parameters = [slot for slot in ordered if slot.is_parameter]  # record all parameters or none
        room, self._slots = OWN_BYTES, []
        for group in (*([slot] for slot in ordered if not slot.is_parameter), parameters):
            if (size := sum(slot.size for slot in group)) <= room:
                self._slots += group
                room -= size
        names = {slot.name for slot in self._slots}
        self._omitted = [name for name in self._unshared if name not in names][:_MAX_REPORTED_OMISSIONS]
        # A model may have hundreds of buffers, so prepare for `record` to read them without a Python loop.
        buffers = list(itertools.takewhile(_is_usual_buffer, self._slots))
        self._buffers = [slot.holder() for slot in buffers], [slot.key for slot in buffers]
        self._signature: Any = None
        self._layout, self._bytes = b"", 0
        self._groups: list[list[int]] = []

    def record(self) -> OwnRecord | None:
        """Copy the current values, or return None if there is nothing to record."""
        if not self._slots and not self._omitted:
            return None
        tensors: list[Any] = list(map(dict.get, *self._buffers))
        if not set(map(type, tensors)) <= {Tensor}:
            self._select()
            return self.record()
        others: dict[int, FlatValue] = {}
        for number, slot in enumerate(self._slots[len(tensors) :], len(tensors)):
            if is_plain(value := slot.get()):
                tensors.append(value)
            else:
                others[number] = FlatValue.of(value)
                tensors += others[number].tensors
        counts = {number: len(value.tensors) for number, value in others.items()}
        if (signature := (counts, list(map(_TENSOR_SIGNATURE, tensors)))) != self._signature:
            self._signature = signature
            self._lay_out(tensors, counts)
        if self._bytes + sum(FlatValue(value.tree, []).size for value in others.values()) > OWN_BYTES:
            self._select()
            return self.record()
        with torch.no_grad():
            vectors = [_concatenate([tensors[index] for index in group]) for group in self._groups]
        return OwnRecord(self._layout, [(number, value.tree) for number, value in others.items()], vectors)

    def _lay_out(self, tensors: Sequence[Tensor], counts: dict[int, int]) -> None:
        groups: dict[Any, list[int]] = defaultdict(list)
        for index, tensor in enumerate(tensors):
            groups[tensor.dtype, tensor.device].append(index)
        places = ((list(groups).index((one.dtype, one.device)), one.shape, one.is_cpu) for one in tensors)
        rows = [
            (slot.name, slot.kind, slot.is_replaced, [next(places) for _ in range(counts.get(number, 1))])
            for number, slot in enumerate(self._slots)
        ]
        self._layout = zlib.compress(json.dumps({"slots": rows, "omitted": self._omitted}).encode())
        self._groups, self._bytes = list(groups.values()), sum(one.nbytes for one in tensors)


def _is_usual_buffer(slot: Slot) -> bool:
    value = slot.get()
    return slot.kind is SlotKind.BUFFER and type(slot.holder()) is dict and type(value) is Tensor and is_plain(value)


def _concatenate(tensors: list[Tensor]) -> Tensor:
    return torch.cat([tensor.reshape(-1) for tensor in tensors])
