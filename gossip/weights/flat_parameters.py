"""Stores a model's trainable parameters and floating-point buffers as views of one contiguous vector.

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


class _TensorInfo(NamedTuple):
    """A parameter or buffer, with every (module dict, key) pair that refers to it.

    `whole` is the registered tensor. `tensor` is its local shard under FSDP2, and otherwise the same object.
    `padded_shape` is the padded shape of `tensor`.
    """

    name: str
    whole: Tensor
    tensor: Tensor
    padded_shape: torch.Size
    places: list[tuple[_Store, str]]

    @property
    def sharded(self) -> bool:
        return self.tensor is not self.whole


def _check_not_wrapped(model: nn.Module) -> None:
    """Raise `UserError` if the model is wrapped in DataParallel, DDP or FSDP1."""
    fsdp = sys.modules.get("torch.distributed.fsdp")  # avoid importing FSDP, which takes a second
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
    """Links a slice of the flat vector to a model tensor and to the module entry `store[key]` that holds it."""

    name: str
    part: Tensor
    tensor: Tensor
    store: _Store
    key: str

    def intact(self) -> bool:
        current = self.store.get(self.key)
        return current is not None and current.data_ptr() == self.part.data_ptr()


_fixed_address_params = WeakIdKeyDictionary()


def keep_address(parameter: Tensor) -> None:
    """Prevent `FlatParameters` from moving this parameter's storage, because other code holds its data pointer."""
    _fixed_address_params[parameter] = True


class FlatParameters:
    """Moves a model's parameters and buffers into one flat vector [D], and makes the model's tensors views of it.

    Frozen parameters, as in adapter fine-tuning, are not exchanged and must be identical on all workers. Buffers are
    exchanged if they are floating-point, persistent and initially finite, such as batch-norm statistics. Counters,
    masks with -inf and non-persistent buffers stay local. Constant buffers are sent too, but averaging preserves them.

    With mixed dtypes, the vector uses the promoted dtype. A parameter with a narrower dtype, or one passed to
    `keep_address`, keeps its storage and is *mirrored*: copied into the vector after each step, and back after each
    exchange.

    Each tensor starts on a 64-byte boundary. The padding is zero and stays zero under averaging.

    Args:
        model: one module, or several that are exchanged together. All parameters must be on one device.
        local: glob patterns of parameters and buffers to exclude from the vector.

    Attributes:
        vector: the flat weights, shape [D]. It does not require gradients.
        dimension: number of elements D, including padding.
        parameter_size: number of leading elements that hold parameters, including padding. The buffers follow.
        parameters: the exchanged parameters, in vector order.
        parameter_starts: offset of each parameter in the vector.
        parameter_shapes: shapes by name, in vector order. A shard's shape includes FSDP2's padding.
        fingerprint: 63-bit hash of names, shapes, dtype and layout. It matches iff two vectors can be averaged.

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
        all_parameters = [
            tensor_info
            for tensor_info in _collect_tensors(model, "_parameters")
            if id(tensor_info.whole) not in local_ids
        ]
        if local and not any(tensor_info.whole.requires_grad for tensor_info in all_parameters):
            raise UserError(
                f"exchange.local: got {list(local)}, which leaves no trainable parameter to exchange; expected only"
                f" some of {layer_patterns(self.local_tensors())}; to exchange nothing, use the method none"
            )
        parameters = [tensor_info for tensor_info in all_parameters if _is_float_or_complex(tensor_info.tensor)]
        if not parameters:
            raise UserError(f"{type(model).__name__} has no floating-point parameters, so there is nothing to exchange")
        frozen = [tensor_info for tensor_info in parameters if not tensor_info.whole.requires_grad]
        if len(frozen) < len(parameters):
            parameters = [tensor_info for tensor_info in parameters if tensor_info.whole.requires_grad]
        else:
            frozen = []
        _check_compatible(parameters)
        dtype = functools.reduce(torch.promote_types, (entry.tensor.dtype for entry in parameters))
        template = parameters[0].tensor  # template for the flat vector's device and dtype
        if template.dtype != dtype:
            template = template.new_empty(0, dtype=dtype)
        buffers = [
            tensor_info for tensor_info in _collect_tensors(model, "_buffers") if id(tensor_info.whole) not in local_ids
        ]
        buffers = [
            tensor_info
            for tensor_info in buffers
            if _is_compatible_buffer(tensor_info, template) and _finite(tensor_info.tensor)
        ]
        tensor_info = parameters + buffers  # buffers go last so that distances can skip large running variances
        align = _ALIGNMENT // template.element_size()
        sizes = [-(-entry.padded_shape.numel() // align) * align for entry in tensor_info]
        self.parameter_size = sum(sizes[: len(parameters)])
        self.dimension = sum(sizes)
        self.parameters = [entry.tensor for entry in parameters]
        self.parameter_starts = [0, *itertools.accumulate(sizes[: len(parameters) - 1])]
        self.parameter_shapes = {entry.name: entry.padded_shape for entry in parameters}
        pinned = (
            parameters[0].sharded and template.is_pinned()
        )  # otherwise FSDP2 with CPU offload would copy the weights
        self.vector = torch.zeros(self.dimension, dtype=template.dtype, device=template.device, pin_memory=pinned)
        parts = []
        shards: list[tuple[Tensor, Tensor]] = []
        with torch.no_grad():
            for entry, segment in zip(tensor_info, torch.split(self.vector, sizes), strict=True):
                segment = (
                    segment[: entry.padded_shape.numel()]
                    if entry.sharded
                    else _alias_storage(segment[: entry.padded_shape.numel()])
                )
                padded = segment.as_strided(entry.padded_shape, _dense_strides(entry.tensor))
                parts.append(padded[tuple(map(slice, entry.tensor.shape))])
                parts[-1].copy_(entry.tensor)
                if entry.sharded:
                    shards.append((entry.whole, padded))
                elif entry.tensor.dtype == dtype and entry.tensor not in _fixed_address_params:
                    entry.tensor.data = parts[-1]
        self.model = model
        if shards:
            sharded_replicas.replace_memory(model, shards)
        self._find_parts_of_whole(tensor_info, sizes, align)
        self._views: list[_View] = []
        self._mirrors: list[_View] = []
        for entry, part in zip(tensor_info, parts, strict=True):
            if entry.tensor.dtype != dtype or entry.tensor in _fixed_address_params:
                self._mirrors.append(_View(entry.name, part, entry.tensor, *entry.places[0]))
            elif entry.sharded:
                shard = sharded_replicas.local_part(entry.whole)
                self._views.append(_View(entry.name, part, shard, {entry.name: shard}, entry.name))
            else:
                self._views += [_View(entry.name, part, entry.tensor, store, key) for store, key in entry.places]
        self._mirrored = {id(mirror.tensor) for mirror in self._mirrors}
        self._version = self.vector._version
        self._changes = {(0, self.dimension)}
        self._places = [(view.store, view.key) for view in self._views]
        self._pointers = [view.part.data_ptr() for view in self._views]
        buffer_values = self.vector[self.parameter_size :]
        self._buffers_and_last_finite = [(piece, piece.clone()) for piece in pieces(buffer_values) if piece.numel()]
        constants = [(*_description(entry), _frozen_checksum(entry)) for entry in frozen]
        self._frozen = [(entry.whole, description[-1]) for entry, description in zip(frozen, constants, strict=True)]
        # Integer-quantized weights (bitsandbytes) are frozen too. The fingerprint relies on the model's other weights.
        self._frozen += [
            (entry.whole, _frozen_checksum(entry)) for entry in all_parameters if not _is_float_or_complex(entry.tensor)
        ]
        fingerprint_text = repr([_description(entry) for entry in tensor_info] + constants)
        self.fingerprint = int.from_bytes(hashlib.sha256(fingerprint_text.encode()).digest()[:8], "big") >> 1

    def local_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that the `local` patterns exclude from the exchange, by name."""
        return local_tensors(self._modules, self._local_patterns)

    def local_ids(self) -> set[int]:
        return set(map(id, self.local_tensors().values()))

    def _find_parts_of_whole(self, entries: Sequence[_TensorInfo], sizes: list[int], align: int) -> None:
        """Compute each local tensor's offset in the flat vector of the unsharded model."""
        self._whole_dimension, self._parts = self.dimension, [(0, slice(0, self.dimension))]
        if not any(entry.sharded for entry in entries):
            return
        self._whole_dimension, self._parts = 0, []
        offset = 0
        for entry, size in zip(entries, sizes, strict=True):
            start, part = sharded_replicas.scattered(entry.whole).parts[0] if entry.sharded else Part(0, entry.tensor)
            self._parts.append((self._whole_dimension + start, slice(offset, offset + part.numel())))
            self._whole_dimension += -(-entry.whole.numel() // align) * align
            offset += size

    def whole(self, vector: Tensor) -> Scattered:
        """Describe this rank's flat `vector` as slices of the unsharded model's flat vector."""
        parts = [Part(start, vector[local_slice]) for start, local_slice in self._parts]
        return Scattered(torch.Size([self._whole_dimension]), vector.dtype, parts)

    def part(self, whole: Tensor) -> Tensor:
        """Extract this rank's shard from the unsharded model's flat vector. This is the inverse of `whole`."""
        return self._copy_part(whole, torch.zeros_like(self.vector))

    def load_part(self, whole: Tensor) -> None:
        """Load this rank's shard of the unsharded model's flat vector into `self.vector`."""
        self._copy_part(whole, self.vector)

    def _copy_part(self, whole: Tensor, vector: Tensor) -> Tensor:
        for start, local_slice in self._parts:
            vector[local_slice].copy_(whole[start : start + local_slice.stop - local_slice.start])
        return vector

    def __contains__(self, tensor: Tensor) -> bool:
        """Return whether the tensor's storage is inside the flat vector."""
        tensor = sharded_replicas.local_part(tensor)
        if hasattr(tensor, "__tensor_flatten__"):  # a quantized wrapper subclass has no storage of its own
            return False
        if tensor.layout != torch.strided:
            return False
        return 0 <= tensor.untyped_storage().data_ptr() - self.vector.data_ptr() < self.vector.nbytes

    def exchanges(self, tensor: Tensor) -> bool:
        """Return whether the tensor is exchanged, either as a view of the flat vector or through a copy in it."""
        return id(tensor) in self._mirrored or tensor in self

    @property
    def mirrors_outdated(self) -> bool:
        """Whether the vector has changed since mirrored parameters were last copied."""
        return bool(self._mirrors) and self.vector._version != self._version

    def synchronize(self) -> None:
        """Sync the parameters that have separate storage with the flat vector. The vector wins if it was modified."""
        if self.mirrors_outdated:
            self.write_back()
            return
        for mirror in self._mirrors:
            if mirror.store.get(mirror.key) is not mirror.tensor:
                raise _replaced_tensor_error(mirror.name)
            mirror.part.copy_(mirror.tensor.detach())

    def write_back(self, elements: slice | None = None) -> None:
        """Mark a slice of the flat vector (default: all) as modified, and copy it to separately stored parameters."""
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
        """Mark the whole vector as modified if it was written without a call to `write_back`."""
        if self.vector._version != self._version:
            self._changes.add((0, self.dimension))

    def take_changes(self) -> list[tuple[int, int]]:
        """Return and clear the (start, stop) ranges that were written through the flat vector since the last call.

        Optimizer updates are not included, because the model's tensors have separate version counters.
        """
        self._catch_up()
        changes, self._changes = self._changes, set()
        whole = (0, self.dimension)
        return [whole] if whole in changes else [(start, stop) for start, stop in sorted(changes) if start < stop]

    def _catch_up(self) -> None:
        if self.vector._version != self._version:
            self.write_back()

    def constants(self) -> set[int]:
        """Return the ids of frozen parameters that still have their initial values, which a resumed job must match."""
        return {
            id(whole) for whole, content in self._frozen if _frozen_checksum(_make_tensor_info("", whole)) == content
        }

    def check(self) -> None:
        """Repair the views into the flat vector and any non-finite buffer values after a local step.

        Reallocated tensors (after `LSTM.flatten_parameters()` or a buffer assignment) are copied back into the vector.
        Non-finite buffer values are reset to their last finite values, because averaging would spread them.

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
        """Detach from the model if it was cast or moved since the last step, and return whether that happened."""
        try:
            self._restore_views()
        except UserError:
            self.model = nn.Module()
            self._views, self._mirrors, self._places, self._pointers = [], [], [], []
            return True
        return False

    def _restore_views(self) -> None:
        try:  # fast path, because this check covers hundreds of tensors after every step
            moved = [store[key].data_ptr() for store, key in self._places] != self._pointers  # type: ignore[union-attr]
        except (KeyError, AttributeError):
            moved = True
        for view in self._views if moved else ():
            if not view.intact():
                _restore_view(view)
        if self._mirrors:
            self.synchronize()

    def check_complete(self) -> None:
        """Raise `UserError` if a trainable parameter is missing from the flat vector."""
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
        """Refresh parameter copies and drop FSDP2's gathered weights, so the next forward pass uses current values."""
        self._catch_up()
        sharded_replicas.reshard(self.model)

    def nonfinite(self) -> str | None:
        """Return the name of the first non-finite parameter, or None. Reads all weights and syncs the device."""
        if all_finite(self.vector[: self.parameter_size]):
            return None
        return next((view.name for view in self._views + self._mirrors if not all_finite(view.part)), None)

    def largest(self) -> tuple[str, float]:
        """Return the name of the tensor with the largest absolute value, and that value. Synchronizes the device."""
        views = self._views + self._mirrors
        sizes = {view.name: float(largest_magnitude(view.part)) for view in views if view.part.numel()}
        return max(sizes.items(), key=lambda item: item[1])

    @contextlib.contextmanager
    def replaced(self, vector: Tensor) -> Iterator[None]:
        """Swap the model's weights with `vector` for the duration of the context."""
        self._swap(vector)
        try:
            yield
        finally:
            self._swap(vector)

    def load(self, vector: Tensor) -> None:
        """Copy a flat weight vector into the model."""
        self._prepare_change()
        self.vector.copy_(vector)
        self.reshard()

    def _prepare_change(self) -> None:
        self._restore_views()
        if self.vector.device.type != "cpu":
            torch.accelerator.synchronize(self.vector.device)  # an asynchronous send may still be reading the vector

    def _swap(self, other: Tensor) -> None:
        self._prepare_change()
        for chunk, other_chunk in zip(pieces(self.vector), pieces(other), strict=True):
            saved = chunk.clone()
            chunk.copy_(other_chunk)
            other_chunk.copy_(saved)
        self.reshard()


def _alias_storage(part: Tensor) -> Tensor:
    """Alias the memory with a separate storage object, because serializers treat tensors sharing a storage as tied."""
    return part if part.is_meta else from_dlpack(to_dlpack(part))


def _collect_tensors(model: nn.Module, kind: str) -> list[_TensorInfo]:
    """Collect the unique, non-empty, persistent tensors from every module's `_parameters` or `_buffers`."""
    entries: dict[int, _TensorInfo] = {}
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
                if id(tensor) not in entries:
                    entries[id(tensor)] = _make_tensor_info(name, tensor)
                entries[id(tensor)].places.append((store, key))
    return [*entries.values()]


def _make_tensor_info(name: str, tensor: Tensor) -> _TensorInfo:
    if not sharded_replicas.is_sharded(tensor):
        return _TensorInfo(name, tensor, tensor, tensor.shape, [])
    return _TensorInfo(name, tensor, sharded_replicas.local_part(tensor), sharded_replicas.padded_shape(tensor), [])


def _check_compatible(trained: Sequence[_TensorInfo]) -> None:
    """Check that the parameters can be averaged in one vector."""
    for entry in trained:
        if entry.tensor.is_complex():
            raise UserError(
                f"the complex parameter {entry.name!r} cannot be exchanged; store it as a real tensor with"
                " torch.view_as_real"
            )
        if entry.tensor.element_size() == 1:
            raise UserError(
                f"got trained parameter {entry.name!r} of {entry.tensor.dtype}, expected a dtype of at least 16 bits,"
                " because 8-bit weights cannot be averaged; freeze it with requires_grad_(False), or convert it"
            )
    for attribute in ("dtype", "device") if any(entry.sharded for entry in trained) else ("device",):
        kinds = {str(getattr(entry.tensor, attribute)): entry.name for entry in trained}
        if len(kinds) > 1:
            listed = ", ".join(f"{kind} ({name})" for kind, name in kinds.items())
            raise UserError(
                f"got parameters of more than one {attribute}: {listed}; convert them all to the same {attribute} first"
            )


def _is_compatible_buffer(entry: _TensorInfo, like: Tensor) -> bool:
    """Whether a buffer can be averaged together with the parameters."""
    name, tensor = entry.name, entry.tensor
    if (tensor.dtype, tensor.device) == (like.dtype, like.device):
        return True
    if _is_float_or_complex(tensor):
        _log.warning(
            "%s %r is not exchanged, so each worker keeps its own copy; if it changes during training, convert it to %s"
            " on %s; otherwise register it with persistent=False to silence this warning",
            "complex buffer" if tensor.is_complex() else f"{tensor.dtype} tensor on {tensor.device}",
            name,
            like.dtype,
            like.device,
        )
    return False


def _is_float_or_complex(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _finite(tensor: Tensor) -> bool:
    return tensor.is_meta or all_finite(tensor)


def _restore_view(view: _View) -> None:
    """Copy a reallocated tensor back into the flat vector, and make it a view of the vector again."""
    part, current = view.part, view.store.get(view.key)
    replaced = current is not view.tensor and isinstance(
        view.tensor, nn.Parameter
    )  # the optimizer updates the old tensor
    if current is None or replaced or _layout(current) != _layout(part):
        raise _replaced_tensor_error(view.name)
    part.copy_(current.detach())
    view.tensor.data = part
    view.store[view.key] = view.tensor


def _replaced_tensor_error(name: str) -> UserError:
    return UserError(
        f"{name!r} was replaced after the exchange was built, so it is no longer exchanged; call .to(), .half() or"
        " load_state_dict(assign=True) before building the exchange"
    )


def _layout(tensor: Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype, tensor.device, tensor.is_contiguous()


def _description(entry: _TensorInfo) -> tuple[object, ...]:
    """Return the tensor metadata that must match across workers for elementwise averaging."""
    tensor = entry.tensor
    plain = (entry.name, tuple(entry.whole.shape), str(tensor.dtype))
    return plain if tensor.layout != torch.strided or tensor.is_contiguous() else (*plain, "channels_last")


def _frozen_checksum(frozen: _TensorInfo) -> int:
    """Return a checksum of a frozen tensor's values, which must be identical on all workers."""
    tensor = frozen.tensor
    if tensor.is_meta:
        return 0
    return int(sharded_replicas.sum_over_replica(_checksum(tensor.detach()), frozen.whole))


def _checksum(tensor: Tensor) -> Tensor:
    if hasattr(tensor, "__tensor_flatten__"):  # a quantized wrapper subclass consists of several inner tensors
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
