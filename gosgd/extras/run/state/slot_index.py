"""Finds a script's slots (parameters, buffers, attributes and other state), and names them identically on all ranks."""

import dis
import functools
import inspect
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from gosgd.extras.run.state.built_objects import BuiltObjects
from gosgd.extras.run.state.flat_values import FlatValue, is_users_class
from gosgd.extras.run.state.slots import Slot, SlotKind

_BASE_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
_INTERNAL_MODULES = (
    "torch._",
    "torch.fx.",
    "gosgd.extras.run.",
    "lightning.pytorch.trainer.",
    "pytorch_lightning.trainer.",
)
"""Packages whose `nn.Module`s are internal and ignored. For example, Lightning builds one per logged metric."""


class ModuleSlots:
    """The slots of one module, without those of its children."""

    def __init__(self, module: nn.Module) -> None:
        self.module = weakref.ref(module)
        self.name = ""
        self.is_skipped = True
        self.slots: dict[tuple[str, str], Slot] = {}

    @property
    def is_in_ddp(self) -> bool:
        return self.name[0].isdigit()

    def slot(self, key: str, kind: SlotKind) -> Slot:
        field = {SlotKind.ATTRIBUTE: "__dict__", SlotKind.BUFFER: "_buffers"}.get(kind, "_parameters")
        if (slot := self.slots.get((field, key))) is None:
            slot = self.slots[field, key] = Slot("", kind, functools.partial(_field_of, self.module, field), key)
        slot.name, slot.kind, slot.is_skipped = f"{self.name}.{key}", kind, self.is_skipped
        return slot

    def new_attributes(self) -> list[str]:
        """Return the names of the attributes that have no slot yet, except functions, which hold no state."""
        attributes = _field_of(self.module, "__dict__")
        keys = sorted(attributes.keys() - _BASE_MODULE_ATTRIBUTES)
        return [key for key in keys if ("__dict__", key) not in self.slots and not _is_function(attributes[key])]


def _field_of(reference: Callable[[], Any], field: str) -> Any:
    return {} if (owner := reference()) is None else getattr(owner, field)


def _is_function(value: Any) -> bool:
    return callable(value) and not is_users_class(type(value))


class SlotIndex:
    """All of a script's slots by name. The names in the n-th DDP model begin with "n.".

    Attributes:
        models: the modules that are wrapped in DDP.
        averages: for each model, a list or dictionary that holds a copy of its parameters, such as an EMA.
        optimizers: the optimizers that update tensors outside DDP, by names that are the same on all ranks.
        local_parameters: the tensors outside DDP that these optimizers update.
    """

    def __init__(self, built: BuiltObjects) -> None:
        self.built = built
        self.models: Sequence[nn.Module] = ()
        self.averages: Sequence[Any] = ()
        self.optimizers: weakref.WeakValueDictionary[str, Optimizer] = weakref.WeakValueDictionary()
        self.modules: dict[str, ModuleSlots] = {}
        self.slots: dict[str, Slot] = {}
        self.local_parameters: list[Tensor] = []

    def update(self) -> list[Slot]:
        """Rebuild the index. Return the slots that the script has added to known modules or to optimizers."""
        known = {id(one.module()): one for one in self.modules.values()}
        earlier, self.modules, self.slots = self.slots, {}, {}
        stepped = {id(one) for optimizer in self.optimizers.values() for one in stepped_by(optimizer)}
        parameters: dict[int, Slot] = {}
        added: list[Slot] = []
        for name, module, is_skipped in self._named_modules():
            own = self.modules[name] = known.get(id(module)) or ModuleSlots(module)
            own.name, own.is_skipped, count = name, is_skipped, len(own.slots)
            for key, parameter in module._parameters.items():
                if parameter is not None and id(parameter) not in parameters:
                    kind = SlotKind.TRAINED if own.is_in_ddp else SlotKind.LOCAL
                    is_trained = parameter.requires_grad and (kind is SlotKind.TRAINED or id(parameter) in stepped)
                    parameters[id(parameter)] = own.slot(key, kind if is_trained else SlotKind.FROZEN)
            for key in module._buffers.keys():  # noqa: SIM118 (a ScriptModule's `_buffers` is not a dict)
                own.slot(key, SlotKind.BUFFER)
            for key in own.new_attributes():
                own.slot(key, SlotKind.ATTRIBUTE)
            self.slots |= {own.slot(one.key, one.kind).name: one for one in own.slots.values()}
            added += list(own.slots.values())[count:] if id(module) in known else ()
        for found in (*self._ema_slots(), *self._optimizer_slots(parameters), *self._global_slots()):
            slot = self.slots[found.name] = earlier.get(found.name, found)
            slot.holder, slot.key = found.holder, found.key
            added += [slot] if slot is found and slot.kind is SlotKind.LOCAL else ()
        local = (slot.get() for slot in self.slots.values() if slot.kind is SlotKind.LOCAL)
        self.local_parameters = [one for one in local if isinstance(one, Tensor) and one.requires_grad]
        self.built.recent.clear()
        return added

    def find(self, name: str, kind: SlotKind) -> Slot | None:
        """Return the slot that another process calls `name`, or None.

        A missing buffer or attribute gets a new slot, because a forward pass that this process skipped may have set it.
        """
        module, _, key = name.rpartition(".")
        if name not in self.slots and module in self.modules and kind <= SlotKind.ATTRIBUTE:
            self.slots[name] = self.modules[module].slot(key, kind)
        return self.slots.get(name)

    def _named_modules(self) -> Iterator[tuple[str, nn.Module, bool]]:
        built = {name: one for name, one in self.built.of_type(nn.Module).items() if not _is_internal(one)}
        children = {id(child) for one in built.values() for child in one._modules.values()}
        seen: set[int] = set()

        def visit(name: str, module: Any, is_in_skipped: bool) -> Iterator[tuple[str, nn.Module, bool]]:
            if module is None or id(module) in seen:
                return
            seen.add(id(module))
            is_skipped = is_in_skipped or (
                not hasattr(type(module), "training_step") and next(module.parameters(), None) is not None
            )
            if name[0].isdigit() or not _is_internal(module):
                yield name, module, is_skipped
            for key, child in module._modules.items():
                yield from visit(f"{name}.{key}", child, is_skipped)

        for number, model in enumerate(self.models):
            yield from visit(str(number), model, False)
        for name, module in built.items():
            if id(module) not in children:
                yield from visit(name, module, False)

    def _ema_slots(self) -> Iterator[Slot]:
        for number, average in enumerate(self.averages):
            for index, key in enumerate(average if isinstance(average, dict) else range(len(average))):
                yield Slot(f"moving average {number}.{index}", SlotKind.FROZEN, _constant(average), key)

    def _optimizer_slots(self, parameters: dict[int, Slot]) -> Iterator[Slot]:
        for name, optimizer in self.optimizers.items():
            states = functools.partial(_field_of, weakref.ref(optimizer), "state")
            for index, tensor in enumerate(stepped_by(optimizer)):
                if (slot := parameters.get(id(tensor))) is None:
                    yield (slot := Slot(f"{index} of {name}", SlotKind.LOCAL, _constant([tensor]), 0))
                if slot.kind is SlotKind.LOCAL:
                    yield Slot(f"{type(optimizer).__name__}'s state for {slot.name}", SlotKind.LOCAL, states, tensor)

    def _global_slots(self) -> Iterator[Slot]:
        """Yield slots for the global variables that a skipped `forward` assigns, or may change in place."""
        for kind in dict.fromkeys(type(one.module()) for one in self.modules.values() if one.is_skipped):
            forward = inspect.unwrap(kind.forward) if is_users_class(kind) else None  # type: ignore[union-attr]
            if not inspect.isfunction(forward):
                continue
            variables = forward.__globals__
            for name, is_assigned in _globals_of(forward).items():
                value = variables.get(name)
                is_mutable = FlatValue.of(value).tree[0] not in ("scalar", "tensor", "opaque", "object")
                if is_assigned or is_mutable:
                    yield Slot(f"{variables['__name__']}:{name}", SlotKind.ATTRIBUTE, _constant(variables), name)


@functools.cache
def _globals_of(function: Any) -> dict[str, bool]:
    """Return the names of the global variables that a function uses, each mapped to whether the function assigns it."""
    uses = [one for one in dis.get_instructions(function) if one.opname.endswith("_GLOBAL")]
    assigned = {one.argval for one in uses if one.opname == "STORE_GLOBAL"}
    return {one.argval: one.argval in assigned for one in uses}


def _constant(value: Any) -> Callable[[], Any]:
    return lambda: value


def _is_internal(module: nn.Module) -> bool:
    is_wrapper = isinstance(module, DistributedDataParallel | torch.fx.GraphModule)
    return is_wrapper or type(module).__module__.startswith(_INTERNAL_MODULES)


def stepped_by(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
