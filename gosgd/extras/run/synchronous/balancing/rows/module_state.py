"""Snapshots of the state that a forward pass may read or modify: attributes, buffers, and variables that hooks use."""

import contextvars
import dis
import functools
import operator
import queue
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules import module as torch_module
from torch.nn.modules.batchnorm import _BatchNorm

from gosgd.extras.run.batch_contents import tensors_in
from gosgd.extras.run.call_places import is_installed

_BUILTIN_MODULE_ATTRIBUTES = vars(nn.Module()).keys() - {"training"}
_CONTAINERS = (dict, list, set, deque)
_SCALAR_TYPES = (bool, str, type(None), int, float)
_MAX_CONTAINER_LENGTH = 64
_SMALL_BYTES = 2**16
_SEARCH_DEPTH = 3


class TakenMethod(functools.partial[Any]):
    """A wrapper that replaces a module's method while gosgd intercepts it. Snapshots of the module ignore it."""

    @classmethod
    def of(cls, method: Any, take: Callable[..., Any], *arguments: Any) -> TakenMethod:
        """Wrap `method` so that calling it runs `take(*arguments, method, *args, **kwargs)`."""
        taken = cls(take, *arguments, method)
        functools.update_wrapper(taken, method, updated=())  # libraries inspect the method's signature
        return taken


_OPAQUE = (nn.Module, Tensor, type, ModuleType, queue.Queue, TakenMethod)


class Contents:
    """Shallow copies of named containers, used to detect and undo the changes that a forward pass makes to them."""

    def __init__(self, containers: Iterable[tuple[str, Any]]) -> None:
        self._copies = [(name, one, _copy(one)) for name, one in containers]

    def _changed(self) -> Iterator[tuple[str, Any, Any]]:
        for name, container, before in self._copies:
            now = _items(container)
            if len(now) != len(before) or not (all(map(operator.is_, now, _items(before))) or _equal(now, before)):
                yield name, container, before

    def change(self) -> str:
        """Return the name of an entry that has changed since the copies were made, or an empty string."""
        for name, container, before in self._changed():
            if not isinstance(container, dict):
                return name
            changed = (key for key in {*container, *before} if container.get(key, self) is not before.get(key, self))
            return f"{name}.{next(changed, '')}".strip(".")
        return ""

    def restore(self) -> None:
        for _, container, before in list(self._changed()):
            _restore_container(container, before)

    def take_back_tensors(self) -> str:
        """Undo changes that stored tensors, and return one such container's name. Other changes may be the script's."""
        found = ""
        for name, container, before in list(self._changed()):
            old = {id(one) for one in _items(before)}
            if any(tensors_in(one) for one in _items(container) if id(one) not in old):
                found = name
                _restore_container(container, before)
        return found


def _items(container: Any) -> Collection[Any]:
    if isinstance(container, CellType):
        return [container.cell_contents] if container != CellType() else []
    return container.values() if isinstance(container, dict) else container


def _copy(container: Any) -> Any:
    return dict(container) if isinstance(container, dict) else list(_items(container))


def _equal(now: Collection[Any], before: Any) -> bool:
    pairs = zip(now, _items(before), strict=True)
    return all(one is other or (type(one) is type(other) in _SCALAR_TYPES and one == other) for one, other in pairs)


def _restore_container(container: Any, before: Any) -> None:
    if isinstance(container, CellType):
        container.cell_contents = before[0] if before else None
        return
    container.clear()
    (container.update if isinstance(container, dict | set) else container.extend)(before)


class ModuleSnapshot:
    """A snapshot of a module's attributes and buffers before a forward pass, excluding batch norm's buffers.

    Attributes:
        switches: a hash of the non-numeric scalar attributes, such as `training`, which may select code paths.
        values: by name, all scalar attributes, checksums of small tensors and version counters of large ones.
        objects: the parameters, the forward hooks and all other attributes, which are compared by identity.
        sees_gradients: whether the module or a parameter has a backward hook, which would see local gradients.
        is_damaged: whether `undo_changes` found a modified large tensor, which it cannot restore.
    """

    def __init__(self, module: nn.Module) -> None:
        self.values: dict[str, Any] = {}
        self.objects: list[Any] = []
        self.sees_gradients = self.is_damaged = False
        self._containers: list[tuple[str, Any]] = []
        self._tensors: dict[str, Tensor] = {}
        for prefix, one in module.named_modules():
            self._add_module(prefix, one)
        self._containers += _containers_of_context()
        self.switches = hash(tuple(value for value in self.values.values() if type(value) not in (int, float)))
        self._contents = Contents(self._containers)
        self._small = {name: one for name, one in self._tensors.items() if _is_small(one)}
        self._versions = self._read_versions()
        self._bytes = self._read_small()
        self.values |= {name: zlib.crc32(one.numpy().data) for name, one in self._bytes.items()}
        self.values |= {name: version for name, (version, _) in self._versions.items()}

    def _add_module(self, prefix: str, module: nn.Module) -> None:
        attributes = vars(module)
        # A forward pass may register a hook and set an attribute to remember that. Both must be undone together.
        self._containers += [(prefix, attributes), (prefix, module._forward_pre_hooks), (prefix, module._forward_hooks)]
        for key in [key for key in attributes if key not in _BUILTIN_MODULE_ATTRIBUTES]:
            self._add(f"{prefix}.{key}".lstrip("."), attributes[key])
        if module._buffers and not isinstance(module, _BatchNorm):
            self._containers.append((prefix, module._buffers))
            for key, buffer in module._buffers.items():
                self._add(f"{prefix}.{key}".lstrip("."), buffer)
        self.objects += [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]
        self.sees_gradients |= bool(module._backward_hooks or module._backward_pre_hooks)
        for key, parameter in module._parameters.items():
            if parameter is not None:
                self.objects.append(parameter)
                self.values[f"{prefix}.{key}"] = parameter.requires_grad
                self.sees_gradients |= bool(parameter._backward_hooks or parameter._post_accumulate_grad_hooks)

    def _add(self, name: str, value: Any, is_item: bool = False) -> None:
        if type(value) in _SCALAR_TYPES:
            self.values[name] = value
        elif isinstance(value, Tensor) and not value.requires_grad:
            self._tensors[name] = value
        elif isinstance(value, (*_CONTAINERS, tuple)) and not is_item and len(value) <= _MAX_CONTAINER_LENGTH:
            if not isinstance(value, tuple):
                self._containers.append((name, value))
            for index, item in enumerate(_items(value) if not isinstance(value, set) else ()):
                self._add(f"{name}[{index}]", item, is_item=True)
        elif not isinstance(value, TakenMethod):
            self.objects.append(value)

    def _read_versions(self) -> dict[str, tuple[int, int]]:
        large = {name: one for name, one in self._tensors.items() if name not in self._small}
        return {name: (one._version, one.data_ptr()) for name, one in large.items() if _is_dense(one)}

    def _read_small(self) -> dict[str, Tensor]:
        """Copy the small tensors' bytes to the CPU. Writes through `.data` can only be detected by comparing values."""
        found: dict[str, Tensor] = {}
        # One transfer, and so one synchronization, per device.
        for device in {one.device for one in self._small.values()}:
            flat = {name: _as_bytes(one) for name, one in self._small.items() if one.device == device}
            parts = torch.split(torch.cat(list(flat.values())).cpu(), [len(one) for one in flat.values()])
            found |= zip(flat, parts, strict=False)
        return found

    def has_same_objects(self, objects: list[Any]) -> bool:
        return len(objects) == len(self.objects) and all(map(operator.is_, objects, self.objects))

    def checksum(self, ignored: Collection[str]) -> int:
        """Return a checksum of `values` without the `ignored` names, which can be compared across processes."""
        return zlib.crc32(repr(sorted(item for item in self.values.items() if item[0] not in ignored)).encode())

    def undo_changes(self) -> str:
        """Restore the snapshot as far as possible. Return the name of one changed item, or an empty string."""
        changed = self._contents.change()
        self._contents.restore()
        for name, now in self._read_small().items():
            if not torch.equal(now, self._bytes[name]):
                changed, tensor = name, self._small[name]
                if len(now) == len(self._bytes[name]):
                    tensor.data.copy_(self._bytes[name].clone().view(tensor.dtype).view(tensor.shape))
        self.is_damaged = self._read_versions() != self._versions
        return changed or next((name for name, now in self._read_versions().items() if now != self._versions[name]), "")


def _containers_of_context() -> list[tuple[str, Any]]:
    """Return the containers in context variables, which transformers uses to collect the outputs of layers."""
    found: dict[int, tuple[str, Any]] = {}
    for variable, value in contextvars.copy_context().items():
        # Torch's own context variables only cache its configuration.
        if isinstance(value, _CONTAINERS) and not variable.name.startswith("torch."):
            _collect(variable.name, value, 1, found)
    return list(found.values())


def _is_dense(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_inference()


def _is_small(tensor: Tensor) -> bool:
    return _is_dense(tensor) and not tensor.is_meta and 0 < tensor.nbytes <= _SMALL_BYTES


def _as_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().reshape(-1).contiguous().view(torch.uint8)


def variables_of(module: nn.Module) -> list[tuple[str, Any]]:
    """Return the containers outside a module, such as closure cells, that its hooks or `forward` could write to."""
    functions = [*torch_module._global_forward_pre_hooks.values(), *torch_module._global_forward_hooks.values()]
    for one in module.modules():
        functions += [*one._forward_pre_hooks.values(), *one._forward_hooks.values(), type(one).forward]
    found: dict[int, tuple[str, Any]] = {}
    for function in {id(one): one for one in functions}.values():
        _collect("a variable", function, _SEARCH_DEPTH, found)
    for one in module.modules():
        for name, value in vars(one).items():
            if name not in _BUILTIN_MODULE_ATTRIBUTES and not isinstance(value, _CONTAINERS):
                _collect(name, value, 1, found)
    return list(found.values())


def short_variables_of(module: nn.Module) -> list[tuple[str, Any]]:
    """Return the containers from `variables_of` that are small enough to check in every forward pass."""
    return [(name, one) for name, one in variables_of(module) if len(_items(one)) <= 4 * _MAX_CONTAINER_LENGTH]


def _collect(name: str, value: Any, depth: int, found: dict[int, tuple[str, Any]]) -> None:
    if depth < 0 or id(value) in found or isinstance(value, _OPAQUE):
        return
    inner: list[tuple[str, Any]] = []
    if isinstance(value, (*_CONTAINERS, CellType)):
        found[id(value)] = name, value
        inner = [(name, one) for one in _items(value)] if len(_items(value)) <= _MAX_CONTAINER_LENGTH else []
    elif isinstance(value, functools.partial):
        inner = [(name, one) for one in (value.func, *value.args, *value.keywords.values())]
    elif isinstance(value, MethodType):
        inner = [(name, value.__self__), (name, value.__func__)]
    elif isinstance(value, FunctionType):
        code, shared = value.__code__, value.__globals__
        inner = [*zip(code.co_freevars, value.__closure__ or (), strict=True)]
        inner += [(name, one) for one in value.__defaults__ or ()]
        if not is_installed(code):
            inner += [(key, shared[key]) for key in code.co_names if key in shared]
            if any(one.opname == "STORE_GLOBAL" for one in dis.get_instructions(code)):
                found[id(shared)] = "a global variable", shared
    elif type(getattr(value, "__dict__", None)) is dict:
        inner = [(name, vars(value))]
        depth += 1
    for key, one in inner:
        _collect(key, one, depth - 1, found)
