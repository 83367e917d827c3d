"""Notices in each step when a buffer or an attribute changes that has been constant, without reading any tensor."""

from __future__ import annotations

import itertools
import operator
import weakref
from collections.abc import Iterable
from typing import Any

from torch import Tensor

from gosgd.trainers.user_scripts.state.flat_values import ABSENT, SCALARS
from gosgd.trainers.user_scripts.state.slot_index import ModuleSlots
from gosgd.trainers.user_scripts.state.slots import Slot, SlotKind

_VERSION = operator.attrgetter("_version")
_BUFFERS = operator.itemgetter("_buffers")


class ConstantSlots:
    """Compares the identities of values and the versions of tensors. Only a scan finds a write through `data`.

    A model has thousands of attributes, so the usual case has no loop in Python.
    """

    def __init__(self, modules: Iterable[ModuleSlots]) -> None:
        self._modules = [one for one in modules if type(getattr(one.module(), "_buffers", None)) is dict]
        self._references = [one.module for one in self._modules]
        self._slots: list[Slot] = []
        self._holders: list[int] = []
        for number, module in enumerate(self._modules):
            for slot in module.slots.values():
                if not slot.is_parameter and not slot.is_active and _is_simple(slot.get()):
                    self._slots.append(slot)
                    self._holders.append(number + len(self._modules) * (slot.kind is SlotKind.BUFFER))
        self._keys = [slot.key for slot in self._slots]
        self._values, self._count = self._read()
        pairs = zip(self._slots, self._values, strict=True)
        self._tensors = {slot: one for slot, one in pairs if isinstance(one, Tensor) and not one.is_inference()}
        self._versions = list(map(_VERSION, self._tensors.values()))

    def _read(self) -> tuple[list[Any], int]:
        """Return the values of the slots, and the number of all attributes and buffers."""
        try:
            holders = list(map(vars, map(weakref.ref.__call__, self._references)))
        except TypeError:  # the script has dropped a module
            holders = [getattr(reference(), "__dict__", {"_buffers": {}}) for reference in self._references]
        holders += list(map(_BUFFERS, holders))
        values = map(dict.get, map(holders.__getitem__, self._holders), self._keys, itertools.repeat(ABSENT))
        return list(values), sum(map(len, holders))

    def changes(self) -> tuple[list[Slot], bool]:
        """Return the slots that have changed, and whether the modules may have new ones."""
        values, count = self._read()
        changed = []
        if any(map(operator.is_not, values, self._values)):
            for slot, new, old in zip(self._slots, values, self._values, strict=True):
                if new is not old and not (type(new) is type(old) and type(new) in SCALARS and new == old):
                    slot.is_replaced = True
                    changed.append(slot)
        if (versions := list(map(_VERSION, self._tensors.values()))) != self._versions:
            written = list(itertools.compress(self._tensors, map(operator.ne, versions, self._versions)))
            # Batch normalization raises only the version of its counter.
            holders = {id(slot.holder()) for slot in written if slot.kind is SlotKind.BUFFER}
            changed += [*written, *(slot for slot in self._tensors if id(slot.holder()) in holders)]
        has_grown, self._count = count > self._count, max(count, self._count)
        self._values = values
        return changed, has_grown


def _is_simple(value: Any) -> bool:
    """Return False for a value that may refer to its module, which this class would then keep alive."""
    return type(value) in (*SCALARS, Tensor) or value is ABSENT
