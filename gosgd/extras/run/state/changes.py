"""Learns which slots change, when in a step they do, and whether the ranks have the same values.

A *scan* reads all values, and waits for the device. All ranks make one at the same few steps, and put the digests on
the board, so that none waits for another.
"""

from __future__ import annotations

import json
import weakref
from collections.abc import Iterable

from torch import nn

from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.state.constant_slots import ConstantSlots
from gosgd.extras.run.state.digests import Digest, digests_of
from gosgd.extras.run.state.slot_index import SlotIndex
from gosgd.extras.run.state.slots import Slot, SlotKind

_FIRST_SCANS, _PERIOD = (0, 1, 16, 64), 256
_SCANNED_ALL_REDUCES = 3
"""In a step that begins with a scan. SAM changes its weights before the second."""
_SEARCHES = 8
"""For new modules between two scans. A script may build some in each step."""
_COMPARING_STEPS = 3
"""Steps after a scan in which the digests of other hosts may arrive."""


def is_scan_due(before: int, now: int) -> bool:
    """Return whether a step begins with a scan, given the numbers of updates before the last step and this one."""
    return before // _PERIOD != now // _PERIOD or any(before < count <= now for count in _FIRST_SCANS)


class Changes:
    """Keeps the observations in the slots of an index up to date.

    Attributes:
        version: grows whenever an observation changes.
        first_in_step: the slots that had their first value until the current step began.
        diverged: the names of slots that a comparison has found different, although they counted as shared.
    """

    def __init__(self, index: SlotIndex, board: Board, rank: int, ranks: int) -> None:
        self._index = index
        self._board = board
        self._rank = rank
        self._ranks = ranks
        self._constant: ConstantSlots | None = None
        self._since_scan: set[Slot] = set()
        self._published: dict[str, Digest] = {}
        self._awaited: set[int] = set()
        self._different: set[str] = set()
        self._scanned_at = self._steps_since_scan = self._scans_left = self._searches = self.version = 0
        self.first_in_step: set[Slot] = set()
        self.diverged: list[str] = []

    def _mark(self, slots: Iterable[Slot], in_step: bool) -> None:
        for slot in slots:
            if in_step and not slot.has_changed:
                self.first_in_step.add(slot)
            if not slot.is_active and slot.is_shared:
                slot.is_shared = None
            slot.has_changed = slot.is_active = True
            slot.changes_in_step |= in_step
            self._since_scan.add(slot)
        self._constant = None
        self.version += 1

    def search(self, in_step: bool = False) -> None:
        """Update the index, and take the first digests of new slots."""
        if self._constant is not None:
            self._mark(self._constant.changes()[0], in_step)
        self._mark(self._index.update(), in_step)
        self.scan([slot for slot in self._index.slots.values() if slot.digest is None])

    def search_if_rare(self) -> None:
        """Call `search`, unless the script builds new modules or optimizers all the time."""
        if self._searches < _SEARCHES:
            self._searches += 1
            self.search()

    def scan(self, slots: Iterable[Slot], in_step: bool = False) -> None:
        """Mark the slots whose digests have changed."""
        values, changed = {slot: slot.flatten() for slot in slots}, []
        for (slot, value), digest in zip(values.items(), digests_of(list(values.values())), strict=True):
            if slot.digest is not None and digest.checksum != slot.digest.checksum:
                slot.is_replaced |= [id(one()) for one in slot.tensors] != list(map(id, value.tensors))
                changed.append(slot)
            slot.digest, slot.tensors = digest, list(map(weakref.ref, value.tensors))
        if changed:
            self._mark(changed, in_step)

    def poll(self, in_step: bool) -> None:
        """Mark the changes that show without a scan."""
        if self._constant is not None:
            changed, has_grown = self._constant.changes()
            if changed:
                self._mark(changed, in_step)
            if has_grown:
                self.search(in_step)
        self._constant = self._constant or ConstantSlots(self._index.modules.values())

    def begin_step(self, position: int, scans: bool) -> None:
        """Mark the changes since the last all-reduce. With `scans`, also begin a comparison of the ranks."""
        self.first_in_step.clear()
        self._steps_since_scan += 1
        self.compare()
        self._scans_left = _SCANNED_ALL_REDUCES if scans else 0
        if scans:
            self._scan_all()
            self._publish(position)
        elif self._index.built.recent and self._has_new_state():
            self.search_if_rare()
        self.poll(in_step=False)

    def _has_new_state(self) -> bool:
        modules = (one for one in self._index.built.recent.values() if isinstance(one, nn.Module))
        return any(one is not None for own in modules for one in (*own._parameters.values(), *own._buffers.values()))

    def _scan_all(self) -> None:
        self._mark(self._index.update(), in_step=False)
        self.scan(self._index.slots.values())
        for slot in self._index.slots.values():
            if slot not in self._since_scan:  # such as a cache that the first pass has filled
                slot.is_active = slot.changes_in_step = False
        self._since_scan, self._searches = set(), 0

    def poll_in_step(self, has_updated: bool) -> None:
        """Mark the changes since the step began. Once a GAN `has_updated` a model, its weights have to differ."""
        self.poll(in_step=True)
        if self._scans_left:
            self._scans_left -= 1
            slots = (slot for slot in self._index.slots.values() if not (has_updated and slot.is_parameter))
            is_first = not self._published  # later it is known which frozen parameters are constant
            self.scan([one for one in slots if is_first or one.is_active or one.kind is not SlotKind.FROZEN], True)
            self.poll(in_step=True)

    # ---- the comparison of the ranks

    def _publish(self, position: int) -> None:
        slots = self._index.slots.values()
        self._published = {slot.name: slot.digest for slot in slots if slot.has_changed and slot.digest is not None}
        self._scanned_at, self._steps_since_scan, self._different = position, 0, set()
        self._awaited = set(range(self._ranks))
        if self._rank < self._ranks:
            # A fast rank may make its next scan before a slow one has read this one.
            if earlier := self._board.get(f"digests-{self._rank}"):
                self._board.replace(f"earlier-digests-{self._rank}", earlier)
            self._board.replace(f"digests-{self._rank}", f"{position} {json.dumps(self._published)}".encode())
        self.compare()

    def _digests_of(self, rank: int) -> dict[str, Digest] | None:
        for name in (f"digests-{rank}", f"earlier-digests-{rank}"):
            position, _, text = (self._board.get(name) or b"").partition(b" ")
            if text and int(position) == self._scanned_at:
                return {name: Digest(*digest) for name, digest in json.loads(text).items()}
        return None

    def compare(self) -> None:
        """Set `Slot.is_shared` from the digests of the last scan that have arrived."""
        if not self._awaited or self._steps_since_scan > _COMPARING_STEPS:
            return
        own = self._published
        for rank in sorted(self._awaited):
            if (theirs := self._digests_of(rank)) is not None:
                self._awaited.remove(rank)
                self._different |= {name for name in own if name not in theirs or not own[name].is_close(theirs[name])}
        for slot in filter(None, map(self._index.slots.get, own)):
            if slot.name in self._different:
                was_shared = slot.is_shared or (slot.is_shared is None and slot.kind is SlotKind.TRAINED)
                self.diverged += [slot.name] if was_shared and slot.is_parameter else ()
                slot.is_shared = False
            elif not self._awaited and slot.is_shared is None:  # a hidden state is equal just after it has been reset
                slot.is_shared = True
        self.version += 1
