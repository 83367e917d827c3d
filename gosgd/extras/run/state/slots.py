"""A *slot* is one variable that holds training state, such as a parameter, buffer or attribute of a module."""

import re
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.state.digests import Digest
from gosgd.extras.run.state.flat_values import ABSENT, FlatValue, NotRestorableError


class SlotKind(IntEnum):
    """The kinds of slots, in order of their priority for space in the journal. These numbers appear in stored data."""

    BUFFER = 0
    ATTRIBUTE = 1
    LOCAL = 2
    """A tensor outside DDP that an optimizer updates, or the optimizer's state for it."""
    FROZEN = 3
    """A parameter that no optimizer updates, such as one of a teacher or an EMA model."""
    TRAINED = 4
    """A parameter of a DDP model that requires a gradient."""


@dataclass(eq=False, slots=True)
class Slot:
    """A parameter, buffer or attribute, and what has been observed about how its value changes.

    Attributes:
        name: identifies the slot on all ranks.
        holder: returns the dictionary or list that holds the value under `key`, without keeping its module alive.
        is_skipped: whether a replay skips the forward passes of the slot's module.
        digest, tensors: the value's checksum and tensors at the last scan (see changes.py).
        size: the largest `FlatValue.size` so far.
        has_changed: whether the value has changed since training began.
        is_active: whether the value has changed since the second-to-last periodic scan.
        changes_in_step: whether the value changes between the start of a step and a gradient all-reduce.
        is_replaced: whether the script assigns new tensors to the slot, instead of updating them in place.
        is_shared: whether all ranks have the same value at the start of a step; None if unknown.
    """

    name: str
    kind: SlotKind
    holder: Callable[[], Any]
    key: Any
    is_skipped: bool = True
    digest: Digest | None = None
    tensors: list[weakref.ref[Tensor]] = field(default_factory=list)
    size: int = 0
    has_changed: bool = False
    is_active: bool = False
    changes_in_step: bool = False
    is_replaced: bool = False
    is_shared: bool | None = None

    @property
    def is_parameter(self) -> bool:
        return self.kind >= SlotKind.LOCAL

    @property
    def counts_as_shared(self) -> bool:
        """Whether a peer's value can be used. Before the ranks have compared values, this is assumed for weights."""
        return self.kind >= SlotKind.FROZEN if self.is_shared is None else self.is_shared

    def get(self) -> Any:
        holder = self.holder()
        if isinstance(holder, dict):
            return holder.get(self.key, ABSENT)
        return ABSENT if isinstance(holder, list) and self.key >= len(holder) else holder[self.key]

    def flatten(self) -> FlatValue:
        return FlatValue.of(self.get())

    def set(self, value: FlatValue, device: torch.device) -> bool:
        """Assign `value` to the script's variable, and return whether it could be restored."""
        present = self.get()
        try:
            restored = value.restore(present, self.kind is not SlotKind.ATTRIBUTE or not self.is_replaced, device)
        except NotRestorableError:
            return False
        if restored is ABSENT and present is not ABSENT:
            del self.holder()[self.key]
        elif restored is not present:
            self.holder()[self.key] = restored
        return True


def describe_slots(names: Sequence[str]) -> str:
    """Describe slots for a message to the user, without the model indices and hashes in their internal names."""
    first = re.sub(r"^\d+\.|@[0-9a-f]+-\d+", "", names[0])
    return f"`{first}`" + (f" and {len(names) - 1} more" if len(names) > 1 else "")
