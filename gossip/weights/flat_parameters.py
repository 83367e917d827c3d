"""Parameters and changing buffers of a model as views of one contiguous vector.

One vector means one copy per message, one `lerp_` per merge and one all_reduce, whatever the number of layers.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import itertools
import logging
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.utils.dlpack import from_dlpack, to_dlpack  # type: ignore[attr-defined]
from torch.utils.weak import WeakIdKeyDictionary

from gosgd.gossip.weights import sharded_replicas
from gosgd.gossip.weights.local_tensors import layer_patterns, local_tensors
from gosgd.gossip.weights.sharded_replicas import Part, Scattered
from gosgd.gossip.weights.tensor_pieces import all_finite, checksum, largest_magnitude, pieces
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_ALIGNMENT = 64  # bytes; every view begins at a cache line, so that vectorised kernels read aligned data

_Store = dict[str, Tensor | None]


class _Found(NamedTuple):
    """A tensor of the model and all places in modules that refer to it: `store[key]` is `whole`.

    `tensor` is the same, or the local shard of a parameter that FSDP2 shards. `room` is its shape with padding.
    """

    name: str
    whole: Tensor
    tensor: Tensor
    room: torch.Size
    places: list[tuple[_Store, str]]

    @property
    def sharded(self) -> bool:
        return self.tensor is not self.whole


def _check_not_wrapped(model: nn.Module) -> None:
    """Check that no other library averages the gradients or distributes the weights of a model.

    Raises:
        UserError: one does.
    """
    fsdp = sys.modules.get("torch.distributed.fsdp")  # its import takes a second
    for module in model.modules():
        if isinstance(module, (DataParallel, DistributedDataParallel)):
            raise UserError(
                f"got a model wrapped in {type(module).__name__}, expected the model itself: pass model.module"
            )
        if fsdp is not None and isinstance(module, fsdp.FullyShardedDataParallel):
            raise UserError(
                "got a model wrapped in FullyShardedDataParallel, expected one that is sharded by fully_shard"
                " (FSDP2), or not sharded"
            )


class _View(NamedTuple):
    """A part of the vector, the tensor that was moved there, and one place in a module that refers to it."""

    name: str
    part: Tensor
    tensor: Tensor
    store: _Store
    key: str

    def intact(self) -> bool:
        now = self.store.get(self.key)
        return now is not None and now.data_ptr() == self.part.data_ptr()


_staying = WeakIdKeyDictionary()


def keep_address(parameter: Tensor) -> None:
    """Let a parameter keep its memory in every later `FlatParameters`, because other code reads it by its address."""
    _staying[parameter] = True


class FlatParameters:
    """Moves a model's parameters and changing buffers into one vector [D]; the model's tensors become views of it.

    Frozen parameters are not exchanged, as in fine-tuning with adapters: the workers must have the same.
    Buffers are exchanged if they have a floating-point dtype, are saved by `state_dict()` and are finite at the start,
    such as batch-norm statistics. Each worker keeps its own counters, masks with -inf and non-persistent tables.
    Constant persistent tables are part of messages and keep their values, because all workers have the same.

    If the parameters have several dtypes, the vector has one that holds them all. A parameter of a narrower dtype keeps
    its memory and is *mirrored*: it is copied into the vector after each step, and back after each exchange. So is
    one that `keep_address` has been called for.

    Each tensor starts on a 64-byte boundary; the gaps are zero and stay zero under any averaging.

    Args:
        model: one module, or several that are exchanged together; all parameters are on one device.
        local: glob patterns of parameters and buffers that stay out of the vector.

    Attributes:
        vector: [D], no gradient.
        dimension: D, gaps included.
        parameter_size: number of elements for parameters, gaps included; the buffers follow them.
        parameters: those in the vector, in its order.
        parameter_starts: index of the first element of each parameter.
        parameter_shapes: by name and in the same order. That of a shard includes its padding.
        fingerprint: 63-bit hash of names, shapes, dtype and layout: equal on two workers iff their vectors can be
            averaged.

    Raises:
        UserError: the model is wrapped for data parallelism, has no floating-point parameters, mixes devices, is
            sharded and mixes dtypes, or trains complex, 8-bit or lazy parameters.
    """

    def __init__(self, model: nn.Module | Sequence[nn.Module], local: Sequence[str] = ()) -> None:
        self._local_patterns = local
        self._modules = [model] if isinstance(model, nn.Module) else list(model)
        local_ids = self.local_ids()
        if not isinstance(model, nn.Module):
            model = model[0] if len(model) == 1 else nn.ModuleList(model)
        _check_not_wrapped(model)
        every = [found for found in _tensors(model, "_parameters") if id(found.whole) not in local_ids]
        if local and not any(found.whole.requires_grad for found in every):
            raise UserError(
                f"exchange.local: got {list(local)}, which leaves no trainable parameter to exchange; expected only"
                f" some of {layer_patterns(self.local_tensors())}; to exchange nothing, use the method none"
            )
        parameters = [found for found in every if _continuous(found.tensor)]
        if not parameters:
            raise UserError(f"{type(model).__name__} has no floating-point parameters, so there is nothing to exchange")
        frozen = [found for found in parameters if not found.whole.requires_grad]
        if len(frozen) < len(parameters):
            parameters = [found for found in parameters if found.whole.requires_grad]
        else:
            frozen = []
        _check_alike(parameters)
        dtype = functools.reduce(torch.promote_types, (one.tensor.dtype for one in parameters))
        first = parameters[0].tensor  # stands for the device and the dtype of the vector
        if first.dtype != dtype:
            first = first.new_empty(0, dtype=dtype)
        buffers = [found for found in _tensors(model, "_buffers") if id(found.whole) not in local_ids]
        buffers = [found for found in buffers if _alike(found, first) and _finite(found.tensor)]
        found = parameters + buffers  # distances exclude buffers, whose scale (running variances) can be much larger
        align = _ALIGNMENT // first.element_size()
        sizes = [-(-one.room.numel() // align) * align for one in found]
        self.parameter_size = sum(sizes[: len(parameters)])
        self.dimension = sum(sizes)
        self.parameters = [one.tensor for one in parameters]
        self.parameter_starts = [0, *itertools.accumulate(sizes[: len(parameters) - 1])]
        self.parameter_shapes = {one.name: one.room for one in parameters}
        pinned = parameters[0].sharded and first.is_pinned()  # otherwise FSDP2 with CPU offload would copy the weights
        self.vector = torch.zeros(self.dimension, dtype=first.dtype, device=first.device, pin_memory=pinned)
        parts = []
        shards: list[tuple[Tensor, Tensor]] = []
        with torch.no_grad():
            for one, room in zip(found, torch.split(self.vector, sizes), strict=True):
                room = room[: one.room.numel()] if one.sharded else _own_storage(room[: one.room.numel()])
                padded = room.as_strided(one.room, _dense_strides(one.tensor))
                parts.append(padded[tuple(map(slice, one.tensor.shape))])
                parts[-1].copy_(one.tensor)
                if one.sharded:
                    shards.append((one.whole, padded))
                elif one.tensor.dtype == dtype and one.tensor not in _staying:
                    one.tensor.data = parts[-1]
        self.model = model
        if shards:
            sharded_replicas.replace_memory(model, shards)
        self._find_parts_of_whole(found, sizes, align)
        self._views: list[_View] = []
        self._mirrors: list[_View] = []
        for one, part in zip(found, parts, strict=True):
            if one.tensor.dtype != dtype or one.tensor in _staying:
                self._mirrors.append(_View(one.name, part, one.tensor, *one.places[0]))
            elif one.sharded:
                shard = sharded_replicas.local_part(one.whole)
                self._views.append(_View(one.name, part, shard, {one.name: shard}, one.name))
            else:
                self._views += [_View(one.name, part, one.tensor, store, key) for store, key in one.places]
        self._mirrored = {id(mirror.tensor) for mirror in self._mirrors}
        self._version = self.vector._version
        self._changes = {(0, self.dimension)}
        self._places = [(view.store, view.key) for view in self._views]
        self._pointers = [view.part.data_ptr() for view in self._views]
        buffer_values = self.vector[self.parameter_size :]
        self._buffers_and_last_finite = [(piece, piece.clone()) for piece in pieces(buffer_values) if piece.numel()]
        constants = [(*_description(one), _content(one)) for one in frozen]
        self._frozen = [(one.whole, about[-1]) for one, about in zip(frozen, constants, strict=True)]
        # Quantized to integers, as by bitsandbytes; the fingerprint recognizes such a model by its other weights.
        self._frozen += [(one.whole, _content(one)) for one in every if not _continuous(one.tensor)]
        described = repr([_description(one) for one in found] + constants)
        self.fingerprint = int.from_bytes(hashlib.sha256(described.encode()).digest()[:8], "big") >> 1

    def local_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that match `local`, by name."""
        return local_tensors(self._modules, self._local_patterns)

    def local_ids(self) -> set[int]:
        """Return the ids of the tensors that match `local`."""
        return set(map(id, self.local_tensors().values()))

    def _find_parts_of_whole(self, found: Sequence[_Found], sizes: list[int], align: int) -> None:
        """Find the position of each tensor in the vector that the model would have if it was not sharded."""
        self._whole_dimension, self._parts = self.dimension, [(0, slice(0, self.dimension))]
        if not any(one.sharded for one in found):
            return
        self._whole_dimension, self._parts = 0, []
        at = 0
        for one, size in zip(found, sizes, strict=True):
            start, part = sharded_replicas.scattered(one.whole).parts[0] if one.sharded else Part(0, one.tensor)
            self._parts.append((self._whole_dimension + start, slice(at, at + part.numel())))
            self._whole_dimension += -(-one.whole.numel() // align) * align
            at += size

    def whole(self, vector: Tensor) -> Scattered:
        """The vector of the whole model, of which the ranks of a sharded replica hold parts: this one `vector` [D]."""
        parts = [Part(start, vector[place]) for start, place in self._parts]
        return Scattered(torch.Size([self._whole_dimension]), vector.dtype, parts)

    def part(self, whole: Tensor) -> Tensor:
        """The part [D] of a vector of the whole model that belongs to this rank; inverse of `whole`."""
        return self._copy_part(whole, torch.zeros_like(self.vector))

    def load_part(self, whole: Tensor) -> None:
        """Copy this rank's part of a vector of the whole model into `vector`."""
        self._copy_part(whole, self.vector)

    def _copy_part(self, whole: Tensor, vector: Tensor) -> Tensor:
        for start, place in self._parts:
            vector[place].copy_(whole[start : start + place.stop - place.start])
        return vector

    def __contains__(self, tensor: Tensor) -> bool:
        """Whether a tensor lies in the vector."""
        tensor = sharded_replicas.local_part(tensor)
        if hasattr(tensor, "__tensor_flatten__"):  # quantized: made of several tensors, without memory of its own
            return False
        if tensor.layout != torch.strided:
            return False
        return 0 <= tensor.untyped_storage().data_ptr() - self.vector.data_ptr() < self.vector.nbytes

    def exchanges(self, tensor: Tensor) -> bool:
        """Return whether a tensor lies in the vector or is mirrored there."""
        return id(tensor) in self._mirrored or tensor in self

    @property
    def mirrors_outdated(self) -> bool:
        """Whether the vector has changed since mirrored parameters were last copied."""
        return bool(self._mirrors) and self.vector._version != self._version

    def synchronize(self) -> None:
        """Copy the mirrored parameters into the vector, or from it if it has changed since the last copy."""
        if self.mirrors_outdated:
            self.write_back()
            return
        for mirror in self._mirrors:
            if mirror.store.get(mirror.key) is not mirror.tensor:
                raise _moved_out(mirror.name)
            mirror.part.copy_(mirror.tensor.detach())

    def write_back(self, elements: slice | None = None) -> None:
        """Take note that these `elements` or any have changed, and give the mirrored parameters their values."""
        if elements is None:
            self._note_unknown_changes()
        else:
            self._changes.add(elements.indices(self.dimension)[:2])
        for mirror in self._mirrors:
            start = (mirror.part.data_ptr() - self.vector.data_ptr()) // self.vector.element_size()
            if elements is None or (start < elements.stop and elements.start < start + mirror.part.numel()):
                mirror.tensor.data.copy_(mirror.part)
        self._version = self.vector._version

    def _note_unknown_changes(self) -> None:
        """Regard all elements as changed if the vector was written without `write_back`."""
        if self.vector._version != self._version:
            self._changes.add((0, self.dimension))

    def take_changes(self) -> list[tuple[int, int]]:
        """Return start and stop of the parts that have changed since the last call, except by changes of the model.

        The model's tensors have version counters of their own, so an optimizer does not change that of the vector.
        """
        self._catch_up()
        changes, self._changes = self._changes, set()
        whole = (0, self.dimension)
        return [whole] if whole in changes else [(start, stop) for start, stop in sorted(changes) if start < stop]

    def _catch_up(self) -> None:
        if self.vector._version != self._version:
            self.write_back()

    def constants(self) -> set[int]:
        """Ids of the frozen parameters with their first values, which a resumed job must have, too."""
        return {id(whole) for whole, content in self._frozen if _content(_found("", whole)) == content}

    def check(self) -> None:
        """After a local step, restore the views of the vector and replace buffer values that are not finite.

        Tensors with new memory (after `LSTM.flatten_parameters()` or the assignment of a buffer) are copied back into
        the vector. Buffer values that are not finite, which an average would spread, become the last finite ones.

        Raises:
            UserError: `.to()` or `load_state_dict(assign=True)` has replaced a tensor by an incompatible one.
        """
        self._restore_views()
        self._note_unknown_changes()
        for values, last_finite in self._buffers_and_last_finite:
            torch.where(values.isfinite(), values, last_finite, out=last_finite)
            values.copy_(last_finite)
            self._version = self.vector._version

    def forget_moved_model(self) -> bool:
        """Let the vector stand alone if the model has been converted or moved since its last step, and tell if so."""
        try:
            self._restore_views()
        except UserError:
            self.model = nn.Module()
            self._views, self._mirrors, self._places, self._pointers = [], [], [], []
            return True
        return False

    def _restore_views(self) -> None:
        try:  # fast for hundreds of tensors after every step
            moved = [store[key].data_ptr() for store, key in self._places] != self._pointers  # type: ignore[union-attr]
        except (KeyError, AttributeError):
            moved = True
        for view in self._views if moved else ():
            if not view.intact():
                _restore_view(view)
        if self._mirrors:
            self.synchronize()

    def check_complete(self) -> None:
        """Check that the vector contains all parameters that are trained now.

        Raises:
            UserError: it does not.
        """
        self.reshard()
        local_ids = self.local_ids()
        for name, parameter in self.model.named_parameters():
            if id(parameter) in local_ids:
                continue
            if parameter.requires_grad and parameter.numel() and not self.exchanges(parameter):
                raise UserError(
                    f"parameter {name!r} is trained but not exchanged: it was frozen or did not exist when the"
                    " exchange was built; add or unfreeze parameters before you build the exchange"
                )

    def reshard(self) -> None:
        """Let the model compute with the present weights, although it has gathered or mirrored earlier ones."""
        self._catch_up()
        sharded_replicas.reshard(self.model)

    def nonfinite(self) -> str | None:
        """Name of the first parameter with a value that is not finite; reads all weights and waits for the device."""
        if all_finite(self.vector[: self.parameter_size]):
            return None
        return next((view.name for view in self._views + self._mirrors if not all_finite(view.part)), None)

    def largest(self) -> tuple[str, float]:
        """Return the name of the tensor with the largest absolute value, and that value. This waits for the device."""
        views = self._views + self._mirrors
        sizes = {view.name: float(largest_magnitude(view.part)) for view in views if view.part.numel()}
        return max(sizes.items(), key=lambda item: item[1])

    @contextlib.contextmanager
    def replaced(self, vector: Tensor) -> Iterator[None]:
        """In the block, the model computes with the values of `vector` [D], which stores the model's own."""
        self._swap(vector)
        try:
            yield
        finally:
            self._swap(vector)

    def load(self, vector: Tensor) -> None:
        """Give the model the values of `vector` [D]."""
        self._prepare_change()
        self.vector.copy_(vector)
        self.reshard()

    def _prepare_change(self) -> None:
        self._restore_views()
        if self.vector.device.type != "cpu":
            torch.accelerator.synchronize(self.vector.device)  # a message may still be copied from the vector

    def _swap(self, other: Tensor) -> None:
        self._prepare_change()
        for mine, theirs in zip(pieces(self.vector), pieces(other), strict=True):
            kept = mine.clone()
            mine.copy_(theirs)
            theirs.copy_(kept)
        self.reshard()


def _own_storage(part: Tensor) -> Tensor:
    """The same memory as a storage of its own: libraries that save models regard tensors of one storage as tied."""
    return part if part.is_meta else from_dlpack(to_dlpack(part))


def _tensors(model: nn.Module, kind: str) -> list[_Found]:
    """The distinct non-empty tensors of a kind (`_parameters` or `_buffers`) that a state dict contains."""
    found: dict[int, _Found] = {}
    for prefix, module in model.named_modules():
        store: _Store = getattr(module, kind)
        for key, tensor in store.items():
            if tensor is None or key in module._non_persistent_buffers_set:
                continue
            name = f"{prefix}.{key}" if prefix else key
            if is_lazy(tensor):
                raise UserError(
                    f"{name!r} of a lazy layer has no shape yet; call the model once before you build the exchange"
                )
            if tensor.numel():
                if id(tensor) not in found:
                    found[id(tensor)] = _found(name, tensor)
                found[id(tensor)].places.append((store, key))
    return [*found.values()]


def _found(name: str, tensor: Tensor) -> _Found:
    if not sharded_replicas.is_sharded(tensor):
        return _Found(name, tensor, tensor, tensor.shape, [])
    return _Found(name, tensor, sharded_replicas.local_part(tensor), sharded_replicas.padded_shape(tensor), [])


def _check_alike(trained: Sequence[_Found]) -> None:
    """Check that the parameters can be averaged in one vector."""
    for one in trained:
        if one.tensor.is_complex():
            raise UserError(
                f"the complex parameter {one.name!r} cannot be exchanged; store it as a real tensor with"
                " torch.view_as_real"
            )
        if one.tensor.element_size() == 1:
            raise UserError(
                f"got trained parameter {one.name!r} of {one.tensor.dtype}, expected a dtype of at least 16 bits,"
                " because 8-bit weights cannot be averaged; freeze it with requires_grad_(False), or convert it"
            )
    for what in ("dtype", "device") if any(one.sharded for one in trained) else ("device",):
        kinds = {str(getattr(one.tensor, what)): one.name for one in trained}
        if len(kinds) > 1:
            listed = ", ".join(f"{kind} ({name})" for kind, name in kinds.items())
            raise UserError(
                f"got parameters of more than one {what}: {listed}; convert them all to the same {what} first"
            )


def _alike(found: _Found, like: Tensor) -> bool:
    """Whether a buffer can be averaged together with the parameters."""
    name, tensor = found.name, found.tensor
    if (tensor.dtype, tensor.device) == (like.dtype, like.device):
        return True
    if _continuous(tensor):
        _log.warning(
            "%s %r is not exchanged, so each worker keeps its own copy; if it changes during training, convert it to %s"
            " on %s; otherwise register it with persistent=False to silence this warning",
            "complex buffer" if tensor.is_complex() else f"{tensor.dtype} tensor on {tensor.device}",
            name,
            like.dtype,
            like.device,
        )
    return False


def _continuous(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _finite(tensor: Tensor) -> bool:
    return tensor.is_meta or all_finite(tensor)


def _restore_view(view: _View) -> None:
    """Copy a tensor with new memory into its part of the vector and make it a view of that part again."""
    part, now = view.part, view.store.get(view.key)
    replaced = now is not view.tensor and isinstance(view.tensor, nn.Parameter)  # the optimizer updates the old tensor
    if now is None or replaced or _layout(now) != _layout(part):
        raise _moved_out(view.name)
    part.copy_(now.detach())
    view.tensor.data = part
    view.store[view.key] = view.tensor


def _moved_out(name: str) -> UserError:
    return UserError(
        f"{name!r} was replaced after the exchange was built, so it is no longer exchanged; call .to(), .half() or"
        " load_state_dict(assign=True) before building the exchange"
    )


def _layout(tensor: Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype, tensor.device, tensor.is_contiguous()


def _description(found: _Found) -> tuple[object, ...]:
    """Properties that must be equal on two workers, so that their tensors can be averaged by element."""
    tensor = found.tensor
    plain = (found.name, tuple(found.whole.shape), str(tensor.dtype))
    return plain if tensor.layout != torch.strided or tensor.is_contiguous() else (*plain, "channels_last")


def _content(frozen: _Found) -> int:
    """Checksum of the values: the workers of a job must have the same."""
    tensor = frozen.tensor
    if tensor.is_meta:
        return 0
    return int(sharded_replicas.sum_over_replica(_checksum(tensor.detach()), frozen.whole))


def _checksum(tensor: Tensor) -> Tensor:
    if hasattr(tensor, "__tensor_flatten__"):  # quantized: made of several tensors
        names, _ = tensor.__tensor_flatten__()
        return torch.stack([_checksum(getattr(tensor, name)) for name in names]).sum()
    if tensor.layout != torch.strided:
        return checksum(tensor._values() if tensor.is_sparse else tensor.values())
    return checksum(tensor)


def _dense_strides(tensor: Tensor) -> tuple[int, ...]:
    """The tensor's strides if they leave no gaps (contiguous, channels_last), else contiguous strides."""
    channels_last = tensor.dim() == 4 and tensor.is_contiguous(memory_format=torch.channels_last)
    if tensor.is_contiguous() or channels_last:
        return tuple(tensor.stride())
    return tuple(torch.empty(tensor.shape, device="meta").stride())
