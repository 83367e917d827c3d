"""Describes batches and module outputs in the journal, and builds placeholders for them in a replay.

An entry stores only a checksum of an object's structure. A process can rebuild the object once it has seen another one
with the same structure, so no class is ever loaded from a file.
"""

import zlib
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.batch_contents import tensors_in
from gosgd.extras.run.journal.frames import Entry, describe, dtype_of, tensor_of
from gosgd.extras.run.journal.recorder import JournalRecorder
from gosgd.extras.run.journal.stand_ins import SMALL, Origin, is_plain
from gosgd.extras.run.trees import Tree

MISSING: Any = object()
"""Sentinel for an object that cannot be rebuilt."""

_MAX_SKELETON_BYTES, _MAX_LEAVES, _MAX_TEMPLATES = 2**14, 2**10, 2**10
_TENSOR, _UNKNOWN = 0, -1


class TreeLayout(NamedTuple):
    """A flattened object: its leaves and a checksum of its structure, which is `_UNKNOWN` if it cannot be rebuilt."""

    structure: int
    leaves: Sequence[Any]
    tree: Tree | None = None

    @property
    def tensors(self) -> list[Tensor]:
        return [leaf for leaf in self.leaves if isinstance(leaf, Tensor)]


class Layouts:
    """Remembers the object structures that this process has seen for each `owner`, such as a module or a loader."""

    def __init__(self, recorder: JournalRecorder) -> None:
        self._journal = recorder.journal
        self._stand_ins = recorder.stand_ins
        self._templates: dict[tuple[Hashable, int], TreeLayout] = {}
        self._unsupported_owners: set[Hashable] = set()
        self._outlines: dict[Hashable, TreeLayout] = {}

    def take_apart(self, owner: Hashable, value: Any) -> TreeLayout:
        """Flatten a batch or an output into its leaves and a checksum of its structure."""
        if isinstance(value, Tensor):
            return TreeLayout(_TENSOR if value.layout is torch.strided else _UNKNOWN, [value])
        outline, tensors = _outline_of(value)
        if (known := self._outlines.get(outline)) is not None:
            return TreeLayout(known.structure, tensors, known.tree)
        if owner not in self._unsupported_owners:
            try:
                tree = Tree(value)
            except Exception:  # pickle raises errors of any kind
                tree = None
            if tree is not None and _is_rebuildable(tree):
                structure = zlib.crc32(tree.skeleton) or 1
                if outline is not None and len(self._outlines) < _MAX_TEMPLATES:
                    self._outlines[outline] = TreeLayout(structure, [], tree.with_leaves([]))
                return TreeLayout(structure, tree.leaves, tree)
            self._unsupported_owners.add(owner)
        return TreeLayout(_UNKNOWN, tensors_in(value))

    def entry_of(self, layout: TreeLayout, inputs: Any = None, room: int = 0) -> Entry:
        """Return an entry for an object, with the values of its small tensors and up to `room` bytes of larger ones."""
        leaves: list[Any] = []
        parts = []
        for leaf in layout.leaves:
            if not isinstance(leaf, Tensor):
                leaves.append(leaf)
                continue
            is_small = leaf.numel() <= SMALL
            has_values = (is_small or room > 0) and is_plain(leaf) and (is_small or leaf.nbytes <= room)
            if has_values:
                parts.append(self._journal.part_of(leaf))
                room -= 0 if is_small else leaf.nbytes
            leaves.append([*describe(leaf), int(leaf.requires_grad), int(has_values)])
        return Entry([layout.structure, inputs, leaves], parts)

    def learn(self, owner: Hashable, layout: TreeLayout) -> None:
        """Remember an object's structure, without its tensors, as a template for `build`."""
        if layout.structure == _UNKNOWN or (owner, layout.structure) in self._templates:
            return
        if len(self._templates) >= _MAX_TEMPLATES:  # strings in batches can give each batch its own structure
            self._templates.clear()
        devices = [leaf.device if isinstance(leaf, Tensor) else None for leaf in layout.leaves]
        tree = layout.tree and layout.tree.with_leaves([])
        self._templates[owner, layout.structure] = TreeLayout(layout.structure, devices, tree)

    def build(self, owner: Hashable, entry: Entry, origin: Origin, inputs: Any = None) -> Any:
        """Rebuild an entry's object, with placeholders for unrecorded tensors. Return `MISSING` if that fails."""
        structure, recorded_inputs, described = entry.about
        template = self._templates.get((owner, structure))
        if template is None or recorded_inputs != inputs:
            return MISSING
        leaves, parts = [], iter(entry.parts)
        for leaf, device in zip(described, template.leaves, strict=True):
            if device is None:
                leaves.append(leaf)
                continue
            dtype, shape, has_graph, has_values = leaf
            has_graph = bool(has_graph) and torch.is_grad_enabled()
            if not has_values:
                leaves.append(self._stand_ins.new(shape, dtype_of(dtype), device, origin, has_graph))
            else:
                tensor = tensor_of(leaf, next(parts)).to(device)
                leaves.append(tensor.requires_grad_().clone() if has_graph else tensor)
        return leaves[0] if template.tree is None else template.tree.build(leaves)

    def restore(self, layout: TreeLayout, entry: Entry | None, origin: Origin) -> None:
        """Copy an entry's recorded values into an object's tensors, and mark the other tensors with `origin`."""
        if origin:
            self._stand_ins.mark(layout.leaves, origin)
        if entry is None or len(entry.about[2]) != len(layout.leaves):
            return
        parts = iter(entry.parts)
        for leaf, described in zip(layout.leaves, entry.about[2], strict=True):
            if isinstance(described, list) and described[3]:
                part = next(parts)
                if is_plain(leaf) and describe(leaf) == described[:2]:
                    self._stand_ins.overwrite(leaf, tensor_of(described, part))

    def forget(self) -> None:
        """Drop the templates, which only a replay needs."""
        self._templates.clear()


def without_values(entry: Entry) -> Entry:
    """Return a copy of an entry without tensor values, so that `build` makes every tensor a placeholder."""
    structure, inputs, leaves = entry.about
    return Entry([structure, inputs, [[*one[:3], 0] if isinstance(one, list) else one for one in leaves]])


def _outline_of(value: Any) -> tuple[Hashable, list[Tensor]]:
    """Return a cache key and the tensors of a flat list, tuple or dict of distinct tensors, or else `(None, [])`.

    Most batches and outputs are such containers, and the cache avoids pickling them in every step.
    """
    kind: Any = type(value)
    if kind not in (dict, list, tuple):
        return None, []
    names, items = (tuple(value), list(value.values())) if kind is dict else ((), list(value))
    different = {id(one) for one in items if type(one) is Tensor and one.layout is torch.strided}
    if len(different) < len(items) or set(map(type, names)) - {str}:
        return None, []
    return (kind, names, len(items)), items


def _is_rebuildable(tree: Tree) -> bool:
    is_small = len(tree.skeleton) <= _MAX_SKELETON_BYTES and len(tree.leaves) <= _MAX_LEAVES
    return is_small and all(
        leaf.layout is torch.strided if isinstance(leaf, Tensor) else type(leaf) in (int, float) for leaf in tree.leaves
    )
