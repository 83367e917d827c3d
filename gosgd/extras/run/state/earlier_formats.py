"""Reads module state in the formats of gosgd 0.4.0 and 0.5.0."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.journal.frames import Entry, tensor_of
from gosgd.extras.run.journal.stand_ins import StandIns, is_plain
from gosgd.extras.run.state.flat_values import FlatValue
from gosgd.extras.run.state.own_record import RecordedValue
from gosgd.extras.run.state.slot_index import SlotIndex
from gosgd.extras.run.state.slots import SlotKind

_RECORDED_BYTES = 2**20


class UnnamedRecords:
    """Decodes the journal entries of gosgd 0.5.0, which stored a model's buffers and numeric attributes without names.

    The names are reconstructed from the model, so create this object when the model is wrapped in DDP.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        modules = dict(model.named_modules(prefix="."))
        buffers = {
            f"{prefix[1:]}.{key}": buffer
            for prefix, module in modules.items()
            for key, buffer in module._buffers.items()
            if buffer is not None and is_plain(buffer) and buffer.dtype is not torch.bool
        }
        self._groups: dict[Any, dict[str, torch.Size]] = {}
        room = _RECORDED_BYTES
        for name, buffer in sorted(buffers.items(), key=lambda item: item[1].nbytes):
            if (room := room - buffer.nbytes) >= 0:
                self._groups.setdefault((buffer.dtype, buffer.device), {})[name] = buffer.shape
        self._numbers = [
            f"{prefix[1:]}.{key}"
            for prefix, module in modules.items()
            for key, value in vars(module).items()
            if type(value) in (int, float)
        ]

    def values(self, entry: Entry, number: int) -> dict[str, RecordedValue]:
        """Decode an entry of the DDP model with index `number` into the format of `OwnRecord.values`."""
        found = {self._numbers[index]: (SlotKind.ATTRIBUTE, value) for index, value in entry.about[1]}
        for shapes, vector in zip(self._groups.values(), map(tensor_of, entry.about[0], entry.parts), strict=False):
            if sum(sizes := [shape.numel() for shape in shapes.values()]) == len(vector):
                for (name, shape), part in zip(shapes.items(), torch.split(vector, sizes), strict=True):
                    found[name] = SlotKind.BUFFER, part.view(shape)
        return {f"{number}{name}": RecordedValue(kind, False, FlatValue.of(one)) for name, (kind, one) in found.items()}


def outside_ddp(state: Mapping[str, Any], index: SlotIndex, stand_ins: StandIns) -> dict[str, RecordedValue]:
    """Return an old checkpoint's tensors that belong to no DDP model, keyed by slot name.

    These formats store an EMA without its module's name, so it is matched to the copy of the model that changes.
    """
    found: dict[str, Tensor] = dict(state.get("outside", {}))
    for number, model in enumerate(index.models):
        prefix, shapes = f"moving average of {number}.", [one.shape for one in model.parameters()]
        stored = {name.removeprefix(prefix): one for name, one in state["weights"].items() if name.startswith(prefix)}
        copies = [
            name
            for name, own in index.modules.items()
            if type(copy := own.module()) is type(model) and copy is not None and not name[0].isdigit()
            if [one.shape for one in copy.parameters()] == shapes
        ]
        slots = {copy: list(filter(None, (index.slots.get(f"{copy}.{key}") for key in stored))) for copy in copies}
        changed = [
            name for name in copies if any(one.has_changed or stand_ins.origin([one.get()]) for one in slots[name])
        ]
        for average in (changed or copies)[:1]:
            found |= {f"{average}.{key}": one for key, one in stored.items()}
    return {name: RecordedValue(SlotKind.FROZEN, False, FlatValue.of(one)) for name, one in found.items()}
