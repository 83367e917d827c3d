"""A *slot* is one place with state: a parameter, a buffer or an attribute of a module."""

from __future__ import annotations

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
    """The kinds, in the order in which they get room in the journal. Stored data has these numbers."""

    BUFFER = 0
    ATTRIBUTE = 1
    LOCAL = 2
    """A tensor outside DDP that an optimizer updates, or the optimizer's state for it."""
    FROZEN = 3
    """A parameter without an optimizer, such as one of a teacher or a moving average."""
    TRAINED = 4
    """A parameter in DDP that needs a gradient."""


@dataclass(eq=False, slots=True)
class Slot:
    """One place, and what has been observed of its values.

    Attributes:
        name: is the same on all ranks.
        holder: returns the dictionary or list that has the value at `key`. It keeps no module alive.
        is_skipped: whether a replay skips the calls of its module.
        digest, tensors: of the last scan.
        size: the largest `FlatValue.size` so far.
        has_changed: whether it has since the training began.
        is_active: whether it has since the last but one scheduled scan.
        changes_in_step: whether it changes between the beginning of a step and an all-reduce of gradients.
        is_replaced: whether the script assigns new tensors, instead of writing to the current ones.
        is_shared: whether all ranks have the same value at the beginning of a step; None if that is not known.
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
        """Whether a peer's value is right. Until the ranks have compared them, weights and their averages are."""
        return self.kind >= SlotKind.FROZEN if self.is_shared is None else self.is_shared

    def get(self) -> Any:
        """Return the current value, or `ABSENT`."""
        holder = self.holder()
        if isinstance(holder, dict):
            return holder.get(self.key, ABSENT)
        return ABSENT if isinstance(holder, list) and self.key >= len(holder) else holder[self.key]

    def flatten(self) -> FlatValue:
        return FlatValue.of(self.get())

    def set(self, value: FlatValue, device: torch.device) -> bool:
        """Give the script a value, and return whether that was possible."""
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
    """Name some slots for the user, without the numbers that tell their modules apart."""
    first = re.sub(r"^\d+\.|@[0-9a-f]+-\d+", "", names[0])
    return f"`{first}`" + (f" and {len(names) - 1} more" if len(names) > 1 else "")
