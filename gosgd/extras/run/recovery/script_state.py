"""The contents of a snapshot or a checkpoint: all of a script's state that changes during training."""

import functools
import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from gosgd.extras.run.state.earlier_formats import outside_ddp
from gosgd.extras.run.state.flat_values import ABSENT
from gosgd.extras.run.state.module_state import ModuleState
from gosgd.extras.run.state.parameter_copies import only_copy_of
from gosgd.extras.run.state.slot_index import stepped_by
from gosgd.gossip.weights.state_tree import to_tree
from gosgd.utils.errors import UserError
from gosgd.utils.safeguard import Safeguard

_MAX_LIST_LENGTH = 64
_SAMPLE_SIZE = 16


class ScriptState:
    """Saves and loads the weights of the DDP models, other module state, and the optimizers, schedulers and scalers.

    Create this object before the first optimizer step on its models.

    Args:
        with_own_buffers: the models whose buffers DDP does not broadcast.

    Attributes:
        controls: the learning-rate schedulers and `GradScaler`s, in the order of their first use.
    """

    def __init__(self, models: Sequence[nn.Module], slots: ModuleState, with_own_buffers: Sequence[nn.Module]) -> None:
        self._models = list(models)
        self._slots = slots
        self._with_own_buffers = with_own_buffers
        self._names = {id(parameter): name for name, parameter in self._parameters().items()}
        self.optimizers: dict[str, Optimizer] = {}
        self.controls: list[Any] = []
        self._pending_optimizer_loads: dict[str, Callable[[], None]] = {}
        self._pending_control_loads: dict[int, Callable[[], None]] = {}
        slots.index.models = self._models
        slots.index.averages = [only_copy_of(list(model.parameters())) for model in models]
        with Safeguard.with_warning("the search for the state of the script's modules"):
            slots.changes.search()

    def _parameters(self) -> dict[str, Tensor]:
        named: dict[int, tuple[str, Tensor]] = {}
        for number, model in enumerate(self._models):
            for name, parameter in model.named_parameters(str(number)):
                named.setdefault(id(parameter), (name, parameter))
        return dict(named.values())

    def _buffers(self, excluded: Sequence[nn.Module] = ()) -> dict[str, Tensor]:
        return {
            name: buffer
            for number, model in enumerate(self._models)
            if not any(model is other for other in excluded)
            for prefix, module in model.named_modules(prefix=str(number))
            for name, buffer in module.named_buffers(prefix, recurse=False)
            if name.rpartition(".")[2] not in module._non_persistent_buffers_set
        }

    def _state_for_evaluation(self) -> dict[str, Tensor]:
        """Return the state of schedule-free optimizers, from which their `eval` method computes the weights."""
        return {
            f"{key} of {name}": value
            for optimizer in self.optimizers.values()
            if hasattr(optimizer, "eval")
            for name, parameter in self._parameters().items()
            for key, value in optimizer.state.get(parameter, {}).items()
            if isinstance(value, Tensor) and value.shape == parameter.shape
        }

    def _weights(self) -> dict[str, Tensor]:
        """Return the tensors needed to load the trained models. Parameters that have stayed frozen are omitted."""
        changed = {name for name, slot in self._slots.index.slots.items() if slot.has_changed}
        trained = {name: one for name, one in self._parameters().items() if one.requires_grad or name in changed}
        weights = trained | self._buffers() | self._state_for_evaluation()
        return {name: tensor for name, tensor in weights.items() if _is_dense(tensor)}

    def add_optimizer(self, optimizer: Optimizer) -> bool:
        """Register an optimizer if it is new, and return whether it updates a DDP model."""
        if any(optimizer is known for known in self.optimizers.values()):
            return True
        names = [self._names[id(one)] for one in stepped_by(optimizer) if id(one) in self._names]
        name = f"{type(optimizer).__name__} of {names[0]}" if names else ""
        if len(names) < len(stepped_by(optimizer)):
            self._slots.add_optimizer(optimizer, name)
        if names:
            self.optimizers[name] = optimizer
            if write_received_state := self._pending_optimizer_loads.pop(name, None):
                write_received_state()
        return bool(names)

    def add_control(self, control: Any) -> None:
        """Register a learning-rate scheduler or a `GradScaler` if it is new."""
        if not any(control is known for known in self.controls):
            self.controls.append(control)
            if write_received_state := self._pending_control_loads.pop(len(self.controls) - 1, None):
                write_received_state()

    def weight_bytes(self) -> int:
        """Return the size of the trained tensors and the buffers."""
        return sum(tensor.nbytes for tensor in self._weights().values())

    def read(self, is_whole: bool) -> dict[str, Any]:
        """Return the state without copying it. Optimizers, schedulers and scalers are included only if `is_whole`."""
        self._slots.scan()
        weights = self._weights()
        state: dict[str, Any] = {"weights": weights, "modules": self._slots.read(weights)}
        if is_whole:
            state["optimizers"] = {name: _state_of(one) for name, one in self.optimizers.items()}
            state["controls"] = [(type(one).__name__, _numbers_of(one)) for one in self.controls]
        return state

    def difference(self, state: Mapping[str, Any]) -> str:
        """Describe the first trained parameter that `state` lacks or has in another shape. Return "" if all match."""
        shapes = {name: tensor.shape for name, tensor in state["weights"].items()}
        trained = (one for one in self._parameters().items() if one[1].requires_grad and one[1].numel())
        return next((f"{name[2:]} of {list(one.shape)}" for name, one in trained if shapes.get(name) != one.shape), "")

    @torch.no_grad()
    def write(self, state: Mapping[str, Any], with_schedules: bool) -> None:
        """Load another process's state. Optimizers and schedulers that are not yet registered load theirs on first use.

        Args:
            with_schedules: whether to load learning rates and scheduler state too. They are valid only if the state was
                saved at the same line of the script.
        """
        slots, weights = self._slots, state["weights"]
        if slots.device.type != "cpu":  # an all-reduce may still read the tensors
            torch.accelerator.synchronize(slots.device)
        written = slots.write(state["modules"], weights, with_schedules) if "modules" in state else ()
        is_of_earlier_release = "outside" in state
        if is_of_earlier_release:
            slots.restore(outside_ddp(state, slots.index, slots.stand_ins))
        buffers = self._buffers(excluded=() if is_of_earlier_release else self._with_own_buffers)
        for name, tensor in (self._parameters() | buffers | self._state_for_evaluation()).items():
            if name in weights and name not in written and weights[name].shape == tensor.shape:
                slots.write_weight(name, tensor, weights[name])
        if "optimizers" not in state:
            return
        self._pending_optimizer_loads, self._pending_control_loads = {}, {}
        for name in state["optimizers"]:
            write = functools.partial(self._write_optimizer, name, state, with_schedules)
            if name in self.optimizers:
                write()
            else:
                self._pending_optimizer_loads[name] = write
        for index, (kind, numbers) in enumerate(state["controls"]):
            write = functools.partial(self._write_control, index, kind, numbers, with_schedules)
            if index < len(self.controls):
                write()
            elif "growth_factor" in numbers:  # a scaler is registered only after it has scaled a loss
                for scaler in slots.index.built.of_type(torch.amp.GradScaler).values():
                    if scaler not in self.controls:
                        scaler.load_state_dict(numbers)
            else:
                self._pending_control_loads[index] = write

    def _write_optimizer(self, name: str, state: Mapping[str, Any], with_schedules: bool) -> None:
        optimizer, theirs = self.optimizers[name], state["optimizers"][name]
        own_groups = optimizer.state_dict()["param_groups"]
        if [one["params"] for one in own_groups] != [one["params"] for one in theirs["param_groups"]]:
            return  # the script has yet to add the remaining parameters
        pairs = zip(own_groups, theirs["param_groups"], strict=True)
        groups = [own | _copy_into(own, other) for own, other in pairs] if with_schedules else own_groups
        kept = {
            one.key: one.get() for one in self._slots.own if one.holder() is optimizer.state and one.get() is not ABSENT
        }
        optimizer.state.clear()  # frees memory, as torch would keep the old state while it loads the new one
        # The tensors are views of a mapped file, so clone those that stay on the CPU. torch copies the rest one by one.
        stays = any(parameter.is_cpu for parameter in stepped_by(optimizer))
        own_state = tree_map_only(Tensor, lambda one: one.clone() if stays or one.numel() == 1 else one, theirs)
        optimizer.load_state_dict(own_state | {"param_groups": groups})
        # `load_state_dict` deep-copies tensor hyperparameters such as `lr`, so put the original tensors back.
        for loaded, group in zip(optimizer.param_groups, groups, strict=True):
            loaded.update({name: value for name, value in group.items() if isinstance(value, Tensor)})
        optimizer.state.update(kept)

    def _write_control(self, index: int, kind: str, numbers: Mapping[str, Any], with_schedules: bool) -> None:
        control = self.controls[index]
        if kind == type(control).__name__ and isinstance(control, torch.amp.GradScaler):
            control.load_state_dict(dict(numbers))  # replayed steps never overflow, so the local scale is wrong
        elif kind == type(control).__name__ and with_schedules:
            vars(control).update(_copy_into(vars(control), numbers))


def fingerprint(modules: Iterable[nn.Module]) -> str:
    """Return a short hash of a sample of the trained weights. This synchronizes with the device."""
    trained = [one.detach() for module in modules for one in module.parameters() if one.requires_grad]
    samples = (one.reshape(-1)[:_SAMPLE_SIZE].float().cpu().numpy().tobytes() for one in trained[-_SAMPLE_SIZE:])
    return hashlib.sha256(b"".join(samples)).hexdigest()[:16]


def can_be_sent(optimizer: Optimizer) -> bool:
    """Return whether the state of an optimizer consists of tensors and plain values."""
    try:
        to_tree(_state_of(optimizer))
    except UserError:
        return False
    return True


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and tensor.numel() > 0 and not tensor.is_meta


def _state_of(optimizer: Optimizer) -> dict[str, Any]:
    state = optimizer.state_dict()
    groups = [{"params": group["params"], **_numeric_entries(group)} for group in state["param_groups"]]
    return state | {"param_groups": groups}


def _numbers_of(control: Any) -> dict[str, Any]:
    return _numeric_entries(control.state_dict() if isinstance(control, torch.amp.GradScaler) else vars(control))


def _numeric_entries(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return the numeric entries and short lists of numbers. The script sets all others identically on every rank."""

    def is_number(value: Any) -> bool:
        return isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)

    def plain(value: Any) -> Any:
        return float(value) if isinstance(value, float) else value  # `np.float64` is a subclass of float

    numbers = {name: plain(value) for name, value in entries.items() if is_number(value)}
    for name, value in entries.items():
        if type(value) in (list, tuple) and len(value) <= _MAX_LIST_LENGTH and all(map(is_number, value)):
            numbers[name] = type(value)(map(plain, value))
    return numbers


def _copy_into(own: Any, theirs: Any) -> Any:
    """Return the values of `theirs`. Tensors in `own` are updated in place, because a CUDA graph may read them."""
    if isinstance(theirs, Mapping):
        return {name: _copy_into(own.get(name), value) for name, value in theirs.items()}
    if type(theirs) in (list, tuple) and type(own) in (list, tuple) and len(own) == len(theirs):
        return type(theirs)(map(_copy_into, own, theirs))
    if isinstance(own, Tensor) and isinstance(theirs, Tensor):
        return own.copy_(theirs)
    return tree_map_only(Tensor, torch.clone, theirs)
