"""All that a training changes in a script and that its ranks have in common, as far as gosgd can find it."""

from __future__ import annotations

import functools
import gc
import hashlib
import itertools
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from gosgd.configs.support.errors import UserError
from gosgd.gossip.weights.state_tree import to_tree
from gosgd.trainers.user_scripts.recovery.model_state import ModelState

_LONGEST_LIST = 64
_SAMPLED = 16


class ScriptState:
    """Weights, buffers, moving averages, optimizers, schedulers and scalers.

    Make it before the first update of its modules.

    Attributes:
        controls: the schedulers and the instances of `GradScaler`, in the order of their first use.
    """

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        self._modules = nn.ModuleList(modules)
        self._model = ModelState(self._modules)
        self._names = {id(parameter): name for name, parameter in self._modules.named_parameters()}
        self._averages = [_only_copy_of(list(module.parameters())) for module in modules]
        self.optimizers: dict[str, Optimizer] = {}
        self.controls: list[Any] = []
        self._unclaimed_optimizers: dict[str, Callable[[], None]] = {}
        self._unclaimed_controls: dict[int, Callable[[], None]] = {}

    def add_optimizer(self, optimizer: Optimizer) -> bool:
        """Take note of an optimizer, and return whether it changes the models."""
        if any(optimizer is known for known in self.optimizers.values()):
            return True
        names = [self._names[id(one)] for one in _stepped(optimizer) if id(one) in self._names]
        if names:
            name = f"{type(optimizer).__name__} of {names[0]}"
            self.optimizers[name] = optimizer
            if write_received_state := self._unclaimed_optimizers.pop(name, None):
                write_received_state()
        return bool(names)

    def add_control(self, control: Any) -> None:
        """Take note of a scheduler or a scaler."""
        if not any(control is known for known in self.controls):
            self.controls.append(control)
            if write_received_state := self._unclaimed_controls.pop(len(self.controls) - 1, None):
                write_received_state()

    def weight_bytes(self) -> int:
        """Return the size of the trained tensors and the buffers."""
        return sum(tensor.nbytes for tensor in self._model.weights().values())

    def read(self, is_whole: bool) -> dict[str, Any]:
        """Return the state without copying it. Unless it `is_whole`, that is only what an evaluation sees."""
        if is_whole:
            self._model.find_changes()
        state: dict[str, Any] = {"weights": self._model.weights() | self._model.averages()}
        state["outside"] = dict(self._outside())
        if is_whole:
            state["optimizers"] = {name: _state_of(one) for name, one in self.optimizers.items()}
            state["controls"] = [(type(one).__name__, _numbers_of(one)) for one in self.controls]
        return state

    def difference(self, state: Mapping[str, Any]) -> str:
        """Name a trained tensor that the state of another process lacks. Return an empty text if there is none."""
        shapes = {name: tensor.shape for name, tensor in state["weights"].items()}
        trained = (one for one in self._modules.named_parameters() if one[1].requires_grad and one[1].numel())
        return next((f"{name[2:]} of {list(one.shape)}" for name, one in trained if shapes.get(name) != one.shape), "")

    @torch.no_grad()
    def write(self, state: Mapping[str, Any], with_schedules: bool) -> list[Tensor]:
        """Take the state of another process. Optimizers and schedulers that are new here get it at their first use.

        Args:
            with_schedules: whether that was at the same line of the script, so that its learning rates are right here.

        Returns:
            The tensors outside the optimizers' states that have got values.
        """
        written = self._model.write(state["weights"])
        written += [tensor for name, tensor in self._outside() if name in state.get("outside", ())]
        self._write_outside(state.get("outside", {}))
        if "optimizers" not in state:
            return written
        self._unclaimed_optimizers, self._unclaimed_controls = {}, {}
        for name in state["optimizers"]:
            write = functools.partial(self._write_optimizer, name, state, with_schedules)
            if name in self.optimizers:
                write()
            else:
                self._unclaimed_optimizers[name] = write
        for index, (kind, numbers) in enumerate(state["controls"]):
            write = functools.partial(self._write_control, index, kind, numbers, with_schedules)
            if index < len(self.controls):
                write()
            elif "growth_factor" in numbers:  # a scaler shows itself only after it has scaled a loss
                for scaler in _new_scalers(self.controls):
                    scaler.load_state_dict(numbers)
            else:
                self._unclaimed_controls[index] = write
        return written

    @torch.no_grad()
    def _write_outside(self, tensors: Mapping[str, Tensor]) -> None:
        for name, tensor in self._outside():
            if name in tensors and tensors[name].shape == tensor.shape:
                tensor.copy_(tensors[name])

    def _write_optimizer(self, name: str, state: Mapping[str, Any], with_schedules: bool) -> None:
        optimizer, theirs = self.optimizers[name], state["optimizers"][name]
        own_groups = optimizer.state_dict()["param_groups"]
        if [one["params"] for one in own_groups] != [one["params"] for one in theirs["param_groups"]]:
            return  # the script will add parameters before it arrives there
        pairs = zip(own_groups, theirs["param_groups"], strict=True)
        groups = [own | _in_place_of(own, other) for own, other in pairs] if with_schedules else own_groups
        optimizer.state.clear()  # torch would keep it until the new one is on the device
        # The tensors are views of a file. torch copies those that go to a device, one at a time.
        stays = any(parameter.is_cpu for parameter in _stepped(optimizer))
        own_state = tree_map_only(Tensor, lambda one: one.clone() if stays or one.numel() == 1 else one, theirs)
        optimizer.load_state_dict(own_state | {"param_groups": groups})
        for loaded, group in zip(optimizer.param_groups, groups, strict=True):  # torch has made copies
            loaded.update({name: value for name, value in group.items() if isinstance(value, Tensor)})
        self._write_outside({key: one for key, one in state["outside"].items() if key.endswith(f" of {name}")})

    def _write_control(self, index: int, kind: str, numbers: Mapping[str, Any], with_schedules: bool) -> None:
        control = self.controls[index]
        if kind == type(control).__name__ and isinstance(control, torch.amp.GradScaler):
            control.load_state_dict(dict(numbers))  # repeated steps have no overflows, so its own scale is wrong
        elif kind == type(control).__name__ and with_schedules:
            vars(control).update(_in_place_of(vars(control), numbers))

    def _outside(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors that only an optimizer has, and a moving average that is a list or a dictionary."""
        for name, optimizer in self.optimizers.items():
            for index, tensor in enumerate(_stepped(optimizer)):
                if id(tensor) not in self._names:
                    yield f"{index} of {name}", tensor
        for number, average in enumerate(self._averages):
            yield from ((f"moving average {number}.{index}", tensor) for index, tensor in enumerate(_values(average)))


def fingerprint(modules: Iterable[nn.Module]) -> str:
    """Return a text for the values of some trained weights. This waits for the device."""
    trained = [one.detach() for module in modules for one in module.parameters() if one.requires_grad]
    samples = (one.reshape(-1)[:_SAMPLED].float().cpu().numpy().tobytes() for one in trained[-_SAMPLED:])
    return hashlib.sha256(b"".join(samples)).hexdigest()[:16]


def _only_copy_of(parameters: Sequence[Tensor]) -> Any:
    """Return the list or dictionary with a copy of each parameter. Several could not be told apart on other ranks."""
    layouts = [[one.shape for one in parameters], [one.shape for one in parameters if one.requires_grad]]
    lengths, addresses = {len(layout) for layout in layouts} - {0}, {one.data_ptr() for one in parameters}
    found = {}
    for candidate in _objects_of_types([list, dict]):
        if len(candidate) in lengths:
            tensors = _values(candidate)
            if all(map(_may_be_average, tensors)) and [one.shape for one in tensors] in layouts:
                found[tensors[0].data_ptr()] = candidate
    copies = [candidate for address, candidate in found.items() if address not in addresses]
    return copies[0] if len(copies) == 1 else []


def _new_scalers(known: Sequence[Any]) -> list[torch.amp.GradScaler]:
    """Return the instances of `GradScaler` in the process that are not among some objects."""
    scalers = _objects_of_types(_with_subclasses(torch.amp.GradScaler))
    return [one for one in scalers if not any(one is other for other in known)]


def _with_subclasses(kind: type) -> list[type]:
    return [kind, *(one for subclass in kind.__subclasses__() for one in _with_subclasses(subclass))]


def _objects_of_types(types: Iterable[type]) -> list[Any]:
    """Return all objects of the process that have one of some types.

    `gc.get_objects` also returns the tuples that other threads are still building, and such a thread gets a
    `SystemError` if it goes on while anybody refers to its tuple. So the objects are fetched, filtered and released in
    one call that runs no Python code, and during which no other thread gets the GIL.
    """
    objects: list[Any] = []
    found: list[Any] = []
    fetched_later = itertools.chain.from_iterable(itertools.starmap(gc.get_objects, [()]))
    filtered_later = itertools.compress(objects, map(set(types).__contains__, map(type, objects)))
    stages = [
        functools.partial(objects.extend, fetched_later),
        functools.partial(found.extend, filtered_later),
        objects.clear,
    ]
    list(map(operator.methodcaller("__call__"), stages))
    return found


def _values(container: Any) -> list[Any]:
    return list(container.values() if isinstance(container, dict) else container)


def can_be_sent(optimizer: Optimizer) -> bool:
    """Return whether the state of an optimizer consists of tensors and plain values."""
    try:
        to_tree(_state_of(optimizer))
    except UserError:
        return False
    return True


def _may_be_average(value: Any) -> bool:
    """Return False for a parameter, and for a view of a file such as the checkpoint."""
    return type(value) is Tensor and _is_dense(value) and value.untyped_storage().resizable()


def _is_dense(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout == torch.strided and not value.is_meta


def _stepped(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _state_of(optimizer: Optimizer) -> dict[str, Any]:
    state = optimizer.state_dict()
    groups = [{"params": group["params"], **_plain_entries(group)} for group in state["param_groups"]]
    return state | {"param_groups": groups}


def _numbers_of(control: Any) -> dict[str, Any]:
    return _plain_entries(control.state_dict() if isinstance(control, torch.amp.GradScaler) else vars(control))


def _plain_entries(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return the numbers among some settings. The script has made all others in the same way on every rank."""

    def is_number(value: Any) -> bool:
        return isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)

    def plain(value: Any) -> Any:
        return float(value) if isinstance(value, float) else value  # NumPy's are a subclass

    numbers = {name: plain(value) for name, value in entries.items() if is_number(value)}
    for name, value in entries.items():
        if type(value) in (list, tuple) and len(value) <= _LONGEST_LIST and all(map(is_number, value)):
            numbers[name] = type(value)(map(plain, value))
    return numbers


def _in_place_of(own: Any, theirs: Any) -> Any:
    """Return the numbers of another process. A tensor stays the same one, as a CUDA graph may read it."""
    if isinstance(theirs, Mapping):
        return {name: _in_place_of(own.get(name), value) for name, value in theirs.items()}
    if type(theirs) in (list, tuple) and type(own) in (list, tuple) and len(own) == len(theirs):
        return type(theirs)(map(_in_place_of, own, theirs))
    if isinstance(own, Tensor) and isinstance(theirs, Tensor):
        return own.copy_(theirs)
    return tree_map_only(Tensor, torch.clone, theirs)
