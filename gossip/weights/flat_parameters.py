"""Stores a model's trainable parameters and floating-point buffers as views of one contiguous vector.

One vector means one copy per message, one `lerp_` per merge and one all_reduce, whatever the number of layers.
"""

import contextlib
import functools
import hashlib
import itertools
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.utils.dlpack import from_dlpack, to_dlpack  # type: ignore[attr-defined]
from torch.utils.weak import WeakIdKeyDictionary

from gosgd.gossip.weights import sharded_replicas
from gosgd.gossip.weights.local_tensors import layer_patterns, local_tensors
from gosgd.gossip.weights.optimizer_state import has_cuda_graph
from gosgd.gossip.weights.sharded_replicas import ShardedTensorSlices, TensorSlice
from gosgd.gossip.weights.tensor_pieces import all_finite, checksum, iter_chunks, largest_magnitude
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import without_compile_wrappers

_log = logging.getLogger("gosgd")
_ALIGNMENT_BYTES = 64  # bytes; every view begins at a cache line, so that vectorised kernels read aligned data

_ModuleTensorDict = dict[str, Tensor | None]


class _TensorInfo(NamedTuple):
    """A parameter or buffer of the model."""

    name: str
    whole: Tensor  # the tensor as registered in the module, which is a DTensor under FSDP2
    tensor: Tensor  # the local shard under FSDP2, and otherwise the registered tensor itself
    padded_shape: torch.Size  # shape of the local tensor, including FSDP2's padding
    places: list[
        tuple[_ModuleTensorDict, str]
    ]  # every (module._parameters or module._buffers, key) that holds the tensor; tied weights have several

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


class _FlatView(NamedTuple):
    """A model tensor and its slice of the flat vector. `store` is the module's `_parameters` or `_buffers` dict."""

    name: str
    part: Tensor  # the slice of the flat vector
    tensor: Tensor
    store: _ModuleTensorDict
    key: str

    def aliases_flat_vector(self) -> bool:
        module_tensor = self.store.get(self.key)
        return module_tensor is not None and module_tensor.data_ptr() == self.part.data_ptr()


_fixed_address_params = WeakIdKeyDictionary()


def keep_storage_address(parameter: Tensor) -> None:
    """Prevent `FlatParameters` from moving this parameter's storage, because other code holds its data pointer."""
    _fixed_address_params[parameter] = True


def _recurrent_weights(model: nn.Module) -> list[Tensor]:
    """cuDNN needs these in one buffer with its own layout, and would otherwise pack them again in every call."""
    return [weight for module in model.modules() if isinstance(module, nn.RNNBase) for weight in module.parameters()]


class FlatParameters:
    """Moves a model's parameters and buffers into one flat vector [D], and makes the model's tensors views of it.

    Frozen parameters, as in adapter fine-tuning, are not exchanged and must be identical on all workers. Buffers are
    exchanged if they are floating-point, persistent and initially finite, such as batch-norm statistics. Counters,
    masks with -inf and non-persistent buffers stay local. Constant buffers are sent too, but averaging preserves them.

    With mixed dtypes, the vector uses the promoted dtype. A parameter with a narrower dtype, or one passed to
    `keep_storage_address`, keeps its storage and is *mirrored*: copied into the vector after each step, and back after
    each exchange. All tensors are mirrored if a CUDA graph exists, because it may have captured their addresses.
    So are the weights of recurrent layers on a GPU.

    Each tensor starts on a 64-byte boundary. The padding is zero and stays zero under averaging.

    Args:
        model: one module, or several that are exchanged together. All parameters must be on one device.
        local: glob patterns of parameters and buffers to exclude from the vector.

    Attributes:
        modules: the modules, as a list.
        vector: the flat weights, shape [D]. It does not require gradients.
        dimension: number of elements D, including padding.
        parameter_size: number of leading elements that hold parameters, including padding. The buffers follow.
        parameters: the exchanged parameters, in vector order.
        parameter_starts: offset of each parameter in the vector.
        parameter_shapes: shapes by name, in vector order. A shard's shape includes FSDP2's padding.
        fingerprint: 63-bit hash of names, shapes, dtype and layout. It matches iff two vectors can be averaged.
        earlier_fingerprint: the one in files up to gosgd 0.12, whose names include those of `torch.compile` wrappers.
        tensors, spans: the exchanged parameters and then the buffers, and their elements of the vector.
        untrained: the spans of the parameters that no optimizer trains, such as an EMA, by name. The training loop
            fills it in, and outer optimizers only average these.
        is_replaced: whether `replaced` has swapped in other weights.
        before_write, after_write: callbacks, which let an observer tell gosgd's changes from the script's.

    Raises:
        UserError: the model is wrapped for data parallelism, has no floating-point parameters, mixes devices, is
            sharded and mixes dtypes, or trains complex, 8-bit or lazy parameters.
    """

    def __init__(self, model: nn.Module | Sequence[nn.Module], local: Sequence[str] = ()) -> None:
        self._local_patterns = local
        self.modules = [model] if isinstance(model, nn.Module) else list(model)
        local_ids = self.local_ids()
        if not isinstance(model, nn.Module):
            model = model[0] if len(model) == 1 else nn.ModuleList(model)
        _check_not_wrapped(model)
        all_parameters = [info for info in _collect_tensors(model, "_parameters") if id(info.whole) not in local_ids]
        if local and not any(info.whole.requires_grad for info in all_parameters):
            raise UserError(
                f"exchange.local: got {list(local)}, which leaves no trainable parameter to exchange; expected only"
                f" some of {layer_patterns(self.local_tensors())}; to exchange nothing, use the method none"
            )
        parameters = [info for info in all_parameters if _is_float_or_complex(info.tensor)]
        if not parameters:
            raise UserError(f"{type(model).__name__} has no floating-point parameters, so there is nothing to exchange")
        frozen_params = [info for info in parameters if not info.whole.requires_grad]
        if len(frozen_params) < len(parameters):
            parameters = [info for info in parameters if info.whole.requires_grad]
        else:
            frozen_params = []
        _check_can_flatten(parameters)
        dtype = functools.reduce(torch.promote_types, (entry.tensor.dtype for entry in parameters))
        template = parameters[0].tensor  # provides the device and dtype of the flat vector
        if template.dtype != dtype:
            template = template.new_empty(0, dtype=dtype)
        buffers = [info for info in _collect_tensors(model, "_buffers") if id(info.whole) not in local_ids]
        buffers = [info for info in buffers if _is_compatible_buffer(info, template) and _is_finite(info.tensor)]
        entries = parameters + buffers  # buffers go last, so that the parameters form one contiguous prefix
        align_numel = _ALIGNMENT_BYTES // template.element_size()
        sizes = [-(-entry.padded_shape.numel() // align_numel) * align_numel for entry in entries]
        self.parameter_size = sum(sizes[: len(parameters)])
        self.dimension = sum(sizes)
        self.tensors = entries
        self.spans = [slice(*bounds) for bounds in itertools.pairwise([0, *itertools.accumulate(sizes)])]
        self.untrained: dict[str, slice] = {}
        self.is_replaced = False
        self.before_write: Callable[[], None] = lambda: None
        self.after_write: Callable[[], None] = lambda: None
        self.parameter_starts = [span.start for span in self.spans[: len(parameters)]]
        self.parameter_shapes = {entry.name: entry.padded_shape for entry in parameters}
        # FSDP2 with CPU offload needs pinned memory, and would otherwise copy the weights out of the flat vector.
        pin_memory = parameters[0].sharded and template.is_pinned()
        self.vector = torch.zeros(self.dimension, dtype=template.dtype, device=template.device, pin_memory=pin_memory)
        if template.is_cuda and not any(entry.sharded for entry in entries):
            for tensor in [entry.tensor for entry in entries] if has_cuda_graph() else _recurrent_weights(model):
                keep_storage_address(tensor)
        flat_views = []
        shards: list[tuple[Tensor, Tensor]] = []
        with torch.no_grad():
            for entry, segment in zip(entries, torch.split(self.vector, sizes), strict=True):
                segment = segment[: entry.padded_shape.numel()]
                if not pin_memory:  # also for shards, because `deepcopy` fails on a DTensor with a storage offset
                    segment = _alias_storage(segment)
                padded_view = segment.as_strided(entry.padded_shape, _dense_strides(entry.tensor))
                flat_views.append(padded_view[tuple(map(slice, entry.tensor.shape))])
                flat_views[-1].copy_(entry.tensor)
                if entry.sharded:
                    shards.append((entry.whole, padded_view))
                elif entry.tensor.dtype == dtype and entry.tensor not in _fixed_address_params:
                    entry.tensor.data = flat_views[-1]
        self.model = model
        if shards:
            sharded_replicas.replace_shard_storage(model, shards)
        self.parameters = [sharded_replicas.local_part(entry.whole) for entry in parameters]
        self._find_parts_of_whole(entries, sizes, align_numel)
        self._views: list[_FlatView] = []
        self._mirrors: list[_FlatView] = []  # parameters that keep their storage and are copied to and from the vector
        for entry, flat_view in zip(entries, flat_views, strict=True):
            if entry.tensor.dtype != dtype or entry.tensor in _fixed_address_params:
                self._mirrors.append(_FlatView(entry.name, flat_view, entry.tensor, *entry.places[0]))
            elif entry.sharded:
                shard = sharded_replicas.local_part(entry.whole)
                self._views.append(_FlatView(entry.name, flat_view, shard, {entry.name: shard}, entry.name))
            else:
                self._views += [
                    _FlatView(entry.name, flat_view, entry.tensor, store, key) for store, key in entry.places
                ]
        self._mirrored = {id(mirror.tensor) for mirror in self._mirrors}
        self._version = self.vector._version
        self._changes = {(0, self.dimension)}  # modified (start, stop) ranges of the flat vector
        self._places = [(view.store, view.key) for view in self._views]
        self._pointers = [view.part.data_ptr() for view in self._views]
        buffer_values = self.vector[self.parameter_size :]
        self._buffers_and_last_finite = [
            (chunk, chunk.clone()) for chunk in iter_chunks(buffer_values) if chunk.numel()
        ]
        frozen_specs = [(*_tensor_metadata(entry), _frozen_checksum(entry)) for entry in frozen_params]
        self._frozen = [
            (entry.whole, description[-1]) for entry, description in zip(frozen_params, frozen_specs, strict=True)
        ]
        # Also track integer-quantized weights (bitsandbytes) as frozen, but do not compare them across workers.
        self._frozen += [
            (entry.whole, _frozen_checksum(entry)) for entry in all_parameters if not _is_float_or_complex(entry.tensor)
        ]
        specs = [_tensor_metadata(entry) for entry in entries] + frozen_specs
        self.fingerprint = _hash([(without_compile_wrappers(str(name)), *rest) for name, *rest in specs])
        self.earlier_fingerprint = _hash(specs)

    def has_fingerprint(self, stored: int) -> bool:
        """Return whether the fingerprint in a checkpoint is that of this model."""
        return stored in (self.fingerprint, self.earlier_fingerprint)

    def local_tensors(self) -> dict[str, Tensor]:
        """Return, by name, the tensors that the user's `local` glob patterns keep private to this worker."""
        return local_tensors(self.modules, self._local_patterns)

    def local_ids(self) -> set[int]:
        return set(map(id, self.local_tensors().values()))

    def _find_parts_of_whole(self, entries: Sequence[_TensorInfo], sizes: list[int], align: int) -> None:
        """Compute each local tensor's offset in the flat vector of the unsharded model."""
        self._whole_dimension, self._parts = self.dimension, [(0, slice(0, self.dimension))]
        self._parts_of_first_shard: set[int] = set()  # on the other shards, the indices of unsharded tensors
        if not any(entry.sharded for entry in entries):
            return
        self._whole_dimension, self._parts = 0, []
        offset = 0
        for entry, size in zip(entries, sizes, strict=True):
            start, part = (
                sharded_replicas.describe_shards(entry.whole).parts[0]
                if entry.sharded
                else TensorSlice(0, entry.tensor)
            )
            if start and not self._parts_of_first_shard:
                self._parts_of_first_shard = {index for index, other in enumerate(entries) if not other.sharded}
            self._parts.append((self._whole_dimension + start, slice(offset, offset + part.numel())))
            self._whole_dimension += -(-entry.whole.numel() // align) * align
            offset += size

    def whole(self, vector: Tensor) -> ShardedTensorSlices:
        """Describe this rank's flat `vector` as slices of the unsharded model's flat vector."""
        parts = [TensorSlice(start, vector[local_slice]) for start, local_slice in self._parts]
        for index in self._parts_of_first_shard:  # batch norm statistics differ, and would overwrite each other
            parts[index] = TensorSlice(parts[index].start, vector[:0])
        return ShardedTensorSlices(torch.Size([self._whole_dimension]), vector.dtype, parts)

    def part(self, whole: Tensor) -> Tensor:
        """Extract this rank's shard from the unsharded model's flat vector. This is the inverse of `whole`."""
        return self._copy_part(whole, torch.zeros_like(self.vector))

    def local_index(self, index: int) -> int:
        """Return the first element of this rank's vector that is not before `index` in the unsharded vector."""
        for start, local_slice in self._parts:
            if index - start < local_slice.stop - local_slice.start:
                return local_slice.start + max(0, index - start)
        return self.dimension

    def load_part(self, whole: Tensor) -> None:
        """Load this rank's shard of the unsharded model's flat vector into `self.vector`."""
        self._copy_part(whole, self.vector)
        if self._mirrors:
            self.write_back()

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
        """Whether parameters that are copies (not views) of the flat vector are missing its latest changes."""
        return bool(self._mirrors) and self.vector._version != self._version

    def synchronize(self) -> None:
        """Copy parameters that are not views of the flat vector into it, or the reverse if the vector was modified."""
        if self.mirrors_outdated:
            self.write_back()
            return
        for mirror in self._mirrors:
            if mirror.store.get(mirror.key) is not mirror.tensor:
                raise _replaced_tensor_error(mirror.name)
            mirror.part.copy_(mirror.tensor.detach())

    def write_back(self, elements: slice | None = None) -> None:
        """Record a write to `elements` of the flat vector (default: all), and update parameters that are not views."""
        if elements is None:
            self._note_unknown_changes()
        else:
            self._changes.add(elements.indices(self.dimension)[:2])
        self._undo_buffer_overflow(*(elements or slice(None)).indices(self.dimension)[:2])
        for mirror in self._mirrors:
            start = (mirror.part.data_ptr() - self.vector.data_ptr()) // self.vector.element_size()
            if elements is None or (start < elements.stop and elements.start < start + mirror.part.numel()):
                mirror.tensor.data.copy_(mirror.part)
        self._version = self.vector._version
        self.after_write()

    def _undo_buffer_overflow(self, start: int, stop: int) -> None:
        """Restore buffer values whose sum over the workers has overflowed, such as a mask of `finfo(dtype).min`."""
        offset = self.parameter_size
        for values, last_finite in self._buffers_and_last_finite:
            if start < offset + len(values) and offset < stop:
                span = slice(max(0, start - offset), stop - offset)
                written = values[span]
                torch.where(written.isfinite(), written, last_finite[span], out=written)
            offset += len(values)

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
        full_range = (0, self.dimension)
        return (
            [full_range]
            if full_range in changes
            else [(start, stop) for start, stop in sorted(changes) if start < stop]
        )

    def _catch_up(self) -> None:
        if self.vector._version != self._version:
            self.write_back()

    def padding_indices(self) -> Tensor:
        """Return the positions of the alignment gaps between the parameters, on the CPU."""
        align_numel = _ALIGNMENT_BYTES // self.vector.element_size()
        indices: list[int] = []
        end = 0
        for shape in self.parameter_shapes.values():
            gap_start = end + shape.numel()
            end = gap_start + -gap_start % align_numel
            indices += range(gap_start, end)
        return torch.tensor(indices, dtype=torch.long, device="cpu")

    def constants(self) -> set[int]:
        """Return the `id()` of every frozen parameter that still has its initial values."""
        return {
            id(param)
            for param, old_checksum in self._frozen
            if _frozen_checksum(_make_tensor_info("", param)) == old_checksum
        }

    def check(self) -> None:
        """Repair the views into the flat vector and any non-finite buffer values after a local step.

        Reallocated tensors (after an assignment to `.data` or to a buffer) are copied back into the vector.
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
        """Drop the references to the model if it was cast or moved, as its tensors no longer alias the flat vector.

        Returns whether that happened. The vector keeps its weights.
        """
        try:
            self._restore_views()
        except UserError:
            self.model = nn.Module()
            self._views, self._mirrors, self._places, self._pointers = [], [], [], []
            return True
        return False

    def _restore_views(self) -> None:
        try:  # first compare all data pointers in one pass, because this runs on hundreds of tensors after every step
            moved = [store[key].data_ptr() for store, key in self._places] != self._pointers  # type: ignore[union-attr]
        except KeyError, AttributeError:
            moved = True
        for view in self._views if moved else ():
            if not view.aliases_flat_vector():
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
        """Make the next forward pass see the flat vector's values: update copied parameters and reshard FSDP2."""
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
        max_abs_by_name = {view.name: float(largest_magnitude(view.part)) for view in views if view.part.numel()}
        return max(max_abs_by_name.items(), key=lambda item: item[1])

    @contextlib.contextmanager
    def replaced(self, vector: Tensor) -> Iterator[None]:
        """Swap the model's weights with `vector` for the duration of the context."""
        self.before_write()
        self._swap(vector)
        was_replaced, self.is_replaced = self.is_replaced, True
        try:
            yield
        finally:
            self.is_replaced = was_replaced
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
        for chunk, other_chunk in zip(iter_chunks(self.vector), iter_chunks(other), strict=True):
            saved_chunk = chunk.clone()
            chunk.copy_(other_chunk)
            other_chunk.copy_(saved_chunk)
        self.reshard()


def _alias_storage(tensor: Tensor) -> Tensor:
    """Return the same memory under a new storage object, so that serializers do not mistake parameters for tied."""
    return tensor if tensor.is_meta else from_dlpack(to_dlpack(tensor))


def _collect_tensors(model: nn.Module, dict_name: str) -> list[_TensorInfo]:
    """Collect the unique, non-empty, persistent tensors from every module's `_parameters` or `_buffers`."""
    entries: dict[int, _TensorInfo] = {}
    for prefix, module in model.named_modules():
        tensor_dict: _ModuleTensorDict = getattr(module, dict_name)
        for key, tensor in tensor_dict.items():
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
                entries[id(tensor)].places.append((tensor_dict, key))
    return [*entries.values()]


def _make_tensor_info(name: str, tensor: Tensor) -> _TensorInfo:
    if not sharded_replicas.is_sharded(tensor):
        return _TensorInfo(name, tensor, tensor, tensor.shape, [])
    return _TensorInfo(name, tensor, sharded_replicas.local_part(tensor), sharded_replicas.padded_shape(tensor), [])


def _check_can_flatten(trainable_params: Sequence[_TensorInfo]) -> None:
    for entry in trainable_params:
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
    for attribute in ("dtype", "device") if any(entry.sharded for entry in trainable_params) else ("device",):
        name_by_value = {str(getattr(entry.tensor, attribute)): entry.name for entry in trainable_params}
        if len(name_by_value) > 1:
            detail = ", ".join(f"{value} ({name})" for value, name in name_by_value.items())
            raise UserError(
                f"got parameters of more than one {attribute}: {detail}; convert them all to the same {attribute} first"
            )


def _is_compatible_buffer(entry: _TensorInfo, template: Tensor) -> bool:
    name, tensor = entry.name, entry.tensor
    if (tensor.dtype, tensor.device) == (template.dtype, template.device):
        return True
    if _is_float_or_complex(tensor):
        _log.warning(
            "%s %r is not exchanged, so each worker keeps its own copy; if it changes during training, convert it to %s"
            " on %s; otherwise register it with persistent=False to silence this warning",
            "complex buffer" if tensor.is_complex() else f"{tensor.dtype} tensor on {tensor.device}",
            name,
            template.dtype,
            template.device,
        )
    return False


def _is_float_or_complex(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _is_finite(tensor: Tensor) -> bool:
    return tensor.is_meta or all_finite(tensor)


def _restore_view(view: _FlatView) -> None:
    """Copy a reallocated tensor back into the flat vector, and make it a view of the vector again."""
    flat_view, module_tensor = view.part, view.store.get(view.key)
    # A replaced Parameter object cannot be repaired, because the optimizer still updates the old one.
    is_new_parameter = module_tensor is not view.tensor and isinstance(view.tensor, nn.Parameter)
    if module_tensor is None or is_new_parameter or _layout(module_tensor) != _layout(flat_view):
        raise _replaced_tensor_error(view.name)
    flat_view.copy_(module_tensor.detach())
    view.tensor.data = flat_view
    view.store[view.key] = view.tensor


def _replaced_tensor_error(name: str) -> UserError:
    return UserError(
        f"{name!r} was replaced after the exchange was built, so it is no longer exchanged; call .to(), .half() or"
        " load_state_dict(assign=True) before building the exchange"
    )


def _layout(tensor: Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype, tensor.device, tensor.is_contiguous()


def _tensor_metadata(entry: _TensorInfo) -> tuple[object, ...]:
    """Return the tensor metadata that must match across workers for elementwise averaging."""
    tensor = entry.tensor
    metadata = (entry.name, tuple(entry.whole.shape), str(tensor.dtype))
    return metadata if tensor.layout != torch.strided or tensor.is_contiguous() else (*metadata, "channels_last")


def _hash(specs: list[tuple[object, ...]]) -> int:
    return int.from_bytes(hashlib.sha256(repr(specs).encode()).digest()[:8], "big") >> 1


def _frozen_checksum(tensor_info: _TensorInfo) -> int:
    """Return a checksum of a frozen tensor's values, which must be identical on all workers."""
    tensor = tensor_info.tensor
    if tensor.is_meta:
        return 0
    return int(sharded_replicas.sum_over_shards(_checksum(tensor.detach()), tensor_info.whole))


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
