"""Detects in every step, without reading tensor contents, when a previously constant buffer or attribute changes."""

import itertools
import operator
import weakref
from collections.abc import Iterable
from typing import Any

from torch import Tensor

from gosgd.extras.run.state.flat_values import ABSENT, SCALARS, is_users_class
from gosgd.extras.run.state.slot_index import ModuleSlots
from gosgd.extras.run.state.slots import Slot, SlotKind

_VERSION = operator.attrgetter("_version")
_BUFFERS = operator.itemgetter("_buffers")


class ConstantSlots:
    """Detects changes by comparing object identities and tensor version counters. Writes through `.data` are missed.

    The periodic scans find those writes. A model has thousands of attributes, so the common case avoids Python loops.
    """

    def __init__(self, modules: Iterable[ModuleSlots]) -> None:
        watched: dict[SlotKind, list[ModuleSlots]] = {SlotKind.ATTRIBUTE: [], SlotKind.BUFFER: []}
        for module in modules:
            if _may_change_attributes(module):
                watched[SlotKind.ATTRIBUTE].append(module)
            if _constant_slots(module, SlotKind.BUFFER) and type(getattr(module.module(), "_buffers", None)) is dict:
                watched[SlotKind.BUFFER].append(module)
        holders = [(module, kind) for kind, found in watched.items() for module in found]
        self._references = [module.module for module, _ in holders]
        self._first_of_buffers = len(watched[SlotKind.ATTRIBUTE])
        numbers = {slot: number for number, holder in enumerate(holders) for slot in _constant_slots(*holder)}
        self._slots, self._holders = list(numbers), list(numbers.values())
        self._keys = [slot.key for slot in self._slots]
        self._values, self._count = self._read()
        pairs = zip(self._slots, self._values, strict=True)
        self._tensors = {slot: one for slot, one in pairs if isinstance(one, Tensor) and not one.is_inference()}
        self._versions = list(map(_VERSION, self._tensors.values()))

    def _read(self) -> tuple[list[Any], int]:
        """Return the current values of the slots, and the total number of attributes and buffers in their modules."""
        try:
            holders = list(map(vars, map(weakref.ref.__call__, self._references)))
        except TypeError:  # a module has been garbage-collected
            holders = [getattr(reference(), "__dict__", {"_buffers": {}}) for reference in self._references]
        holders[self._first_of_buffers :] = map(_BUFFERS, holders[self._first_of_buffers :])
        values = map(dict.get, map(holders.__getitem__, self._holders), self._keys, itertools.repeat(ABSENT))
        return list(values), sum(map(len, holders))

    def changes(self) -> tuple[list[Slot], bool]:
        """Return the slots that have changed, and whether the modules may have gained attributes or buffers."""
        values, count = self._read()
        changed = []
        if any(map(operator.is_not, values, self._values)):
            for slot, new, old in zip(self._slots, values, self._values, strict=True):
                if new is not old and not (type(new) is type(old) and type(new) in SCALARS and new == old):
                    slot.is_replaced = True
                    changed.append(slot)
        if (versions := list(map(_VERSION, self._tensors.values()))) != self._versions:
            written = list(itertools.compress(self._tensors, map(operator.ne, versions, self._versions)))
            # BatchNorm bumps only the version of `num_batches_tracked`, so mark the module's other buffers too.
            holders = {id(slot.holder()) for slot in written if slot.kind is SlotKind.BUFFER}
            changed += [*written, *(slot for slot in self._tensors if id(slot.holder()) in holders)]
        has_grown, self._count = count > self._count, max(count, self._count)
        self._values = values
        return changed, has_grown


def _may_change_attributes(own: ModuleSlots) -> bool:
    """Return whether to check a module's attributes in every step.

    The periodic scans suffice for the many `torch.nn` layers, and for library modules outside DDP.
    """
    kind = type(own.module())
    return is_users_class(kind) or (own.is_in_ddp and not kind.__module__.startswith("torch.nn."))


def _constant_slots(own: ModuleSlots, kind: SlotKind) -> list[Slot]:
    return [one for one in own.slots.values() if one.kind is kind and not one.is_active and _is_simple(one.get())]


def _is_simple(value: Any) -> bool:
    """Return whether a value is safe to hold. Other objects may refer to their module and would keep it alive."""
    return type(value) in (*SCALARS, Tensor) or value is ABSENT
