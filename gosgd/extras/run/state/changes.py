"""Detects which slots change, whether they change mid-step, and whether their values are equal on all ranks.

A *scan* computes a checksum of every value, which synchronizes with the device. All ranks scan at the same few steps
and publish their checksums on the board, so no rank has to wait for another.
"""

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
"""How many all-reduces of a scanned step get their own scan. The SAM optimizer perturbs weights before the second."""
_MAX_SEARCHES = 8
"""Limit on searches for new modules between two scans, because a script may build modules in every step."""
_COMPARING_STEPS = 3
"""Number of steps after a scan during which checksums from other hosts are still accepted."""


def is_scan_due(before: int, now: int) -> bool:
    """Return whether a scan is due, given the optimizer step counts at the start of the previous and current step."""
    return before // _PERIOD != now // _PERIOD or any(before < count <= now for count in _FIRST_SCANS)


class Changes:
    """Keeps the observations in each `Slot` of an index up to date, such as `has_changed` and `is_shared`.

    Attributes:
        version: incremented whenever an observation may have changed.
        first_in_step: the slots that changed for the first time during the current step.
        diverged: the names of parameters that were assumed equal on all ranks, but were found to differ.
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

    def _mark_changed(self, slots: Iterable[Slot], in_step: bool) -> None:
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
        """Update the index, and compute the initial checksums of new slots."""
        if self._constant is not None:
            self._mark_changed(self._constant.changes()[0], in_step)
        self._mark_changed(self._index.update(), in_step)
        self.scan([slot for slot in self._index.slots.values() if slot.digest is None])

    def search_if_rare(self) -> None:
        """Call `search`, unless the script keeps building new modules or optimizers and has hit the search limit."""
        if self._searches < _MAX_SEARCHES:
            self._searches += 1
            self.search()

    def scan(self, slots: Iterable[Slot], in_step: bool = False) -> None:
        """Recompute the checksums of `slots`, and mark the slots whose values have changed."""
        values, changed = {slot: slot.flatten() for slot in slots}, []
        for (slot, value), digest in zip(values.items(), digests_of(list(values.values())), strict=True):
            if slot.digest is not None and digest.checksum != slot.digest.checksum:
                slot.is_replaced |= [id(one()) for one in slot.tensors] != list(map(id, value.tensors))
                changed.append(slot)
            slot.digest, slot.tensors = digest, list(map(weakref.ref, value.tensors))
        if changed:
            self._mark_changed(changed, in_step)

    def poll(self, in_step: bool) -> None:
        """Mark the changes that can be detected without reading tensor contents; see `ConstantSlots`."""
        if self._constant is not None:
            changed, has_grown = self._constant.changes()
            if changed:
                self._mark_changed(changed, in_step)
            if has_grown:
                self.search(in_step)
        self._constant = self._constant or ConstantSlots(self._index.modules.values())

    def begin_step(self, position: int, scans: bool) -> None:
        """Mark the changes since the last all-reduce. With `scans`, also scan and start comparing with other ranks."""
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
        self._mark_changed(self._index.update(), in_step=False)
        self.scan(self._index.slots.values())
        for slot in self._index.slots.values():
            if slot not in self._since_scan:  # e.g. a cache that only the first forward pass wrote
                slot.is_active = slot.changes_in_step = False
        self._since_scan, self._searches = set(), 0

    def poll_in_step(self, has_updated: bool) -> None:
        """Mark changes since the step began. After an optimizer step (`has_updated`), parameters are not scanned.

        A GAN, for example, is expected to update one of its models in the middle of a step.
        """
        self.poll(in_step=True)
        if self._scans_left:
            self._scans_left -= 1
            slots = (slot for slot in self._index.slots.values() if not (has_updated and slot.is_parameter))
            is_first = not self._published  # later scans skip frozen parameters that are known to be constant
            self.scan([one for one in slots if is_first or one.is_active or one.kind is not SlotKind.FROZEN], True)
            self.poll(in_step=True)

    # ---- comparing values across ranks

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
        """Set `Slot.is_shared` by comparing the last scan's checksums with those that other ranks have published."""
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
            # Never go from False back to True: an RNN's hidden state, say, is equal on all ranks just after a reset.
            elif not self._awaited and slot.is_shared is None:
                slot.is_shared = True
        self.version += 1
