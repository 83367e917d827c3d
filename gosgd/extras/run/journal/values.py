"""Records the values that a script computes outside its modules, and restores them in a replay.

Two kinds of values are recorded: small results of operations on larger tensors or on a loss, and every value that the
script reads into Python. A replay recomputes running sums, schedules and decisions from them. Any other result computed
from a placeholder is marked as a placeholder too.
"""

import sys
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map_only

from gosgd.extras.run.journal.frames import Entry, Key, bytes_of, describe, tensor_of
from gosgd.extras.run.journal.places import place_of_value
from gosgd.extras.run.journal.recorder import JournalRecorder, is_tracing
from gosgd.extras.run.journal.stand_ins import SMALL, Origin, is_hollow, is_plain

Function = Callable[..., Any]

_ROUTINE_POSITIONS = 8
_MAX_HISTOGRAM_SIZE = 2**12
"""The maximum number of elements in a recorded histogram, such as a confusion matrix."""


class _Kind(Enum):
    """How a torch function uses the values of its tensor arguments."""

    IGNORES = auto()
    COMPUTES = auto()
    READS = auto()
    COMPARES = auto()
    WRITES = auto()
    REPLACES = auto()
    COPIES = auto()
    SELECTS = auto()
    """The shape of the result may depend on the values, as when indexing with a mask."""
    DRAWS = auto()
    DIFFERENTIATES = auto()
    IS_LOSS = auto()


_NAMES = {
    _Kind.IGNORES: "__get__ __set__ __delete__ __len__ __hash__ __index__ size dim numel stride element_size data_ptr"
    " is_floating_point is_complex is_contiguous requires_grad_ retain_grad register_hook record_stream backward"
    " untyped_storage _set_grad_enabled device tensor zeros_like ones_like empty_like full_like new_zeros new_ones"
    " new_empty new_full new_tensor _record_function_enter_new _record_function_exit",
    _Kind.READS: "item tolist numpy __array__ __float__ __int__ __bool__ __format__ __repr__",
    _Kind.COMPARES: "equal allclose is_nonzero __contains__",
    _Kind.REPLACES: "zero_ fill_ copy_ __setitem__",
    _Kind.COPIES: "to cuda cpu clone detach __deepcopy__",
    _Kind.SELECTS: "__getitem__ nonzero argwhere masked_select unique where",
    _Kind.DRAWS: "rand randn randint randperm rand_like randn_like randint_like",
    _Kind.DIFFERENTIATES: "grad",
}
_KINDS = {name: kind for kind, names in _NAMES.items() for name in names.split()}
_IN_PLACE = (_Kind.WRITES, _Kind.REPLACES)
_DATA = Tensor.data.__get__  # type: ignore[attr-defined]


def _classify(function: Function) -> tuple[_Kind, str]:
    name = getattr(function, "__name__", "").partition(".")[0]
    if function == _DATA:
        return _Kind.COPIES, "data"
    if name in _KINDS:
        return _KINDS[name], name
    if getattr(function, "__module__", "") == "torch.nn.functional" and ("loss" in name or "entropy" in name):
        return _Kind.IS_LOSS, name
    is_in_place = name.startswith("__i") if name.endswith("__") else name.endswith("_")
    return _Kind.WRITES if is_in_place and name not in ("__iter__", "__invert__") else _Kind.COMPUTES, name


class ValueRecorder(TorchFunctionMode):
    """A `TorchFunctionMode` that records small results of the script's operations, and restores them in a replay."""

    def __init__(self, recorder: JournalRecorder) -> None:
        super().__init__()
        self._recorder = recorder
        self._unwatched = recorder.unwatched
        self._safeguard = recorder.safeguard
        self._journal = recorder.journal
        self._stand_ins = recorder.stand_ins
        self._loop = recorder.loop
        self._kinds: dict[Function, tuple[_Kind, str]] = {}
        self._unrecorded: set[Function] = set()
        self._drawn_at: dict[str, int] = {}

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # Fast path: a loop over the parameters, such as an EMA update, makes hundreds of unrecorded calls per step.
        is_unrecorded = function in self._unrecorded or (function == _DATA and self._loop.is_in_step)
        if (is_unrecorded and not self._stand_ins.may_exist) or not self._unwatched.is_watching:
            return function(*args, **kwargs) if kwargs else function(*args)
        return self._watch(function, args, kwargs or {})

    def _watch(self, function: Function, args: Any, options: Any) -> Any:
        kind, name = self._kinds.get(function) or self._classify_and_cache(function)
        loop = self._loop
        if kind is _Kind.IGNORES or not loop.is_followed:
            return function(*args, **options)
        if kind is _Kind.DRAWS:
            with self._safeguard:
                self._before_draw(name)
            return function(*args, **options)
        if kind is _Kind.READS:
            with self._safeguard:
                args = self._tensor_to_read(name, args[0]), *args[1:]
            return function(*args, **options)
        if not loop.is_in_step and _copies_weights(kind, args):
            with self._unwatched:
                self._recorder.on_use(True)
        if self._stand_ins or kind is _Kind.DIFFERENTIATES:
            return self._compute(function, kind, name, args, options)
        result = function(*args, **options)  # no placeholders exist, so the result is exact
        if kind in _IN_PLACE or name == "data":
            return result
        with self._safeguard:
            return self._record_or_restore(result, kind, name, _operands(args, options), Origin.NOTHING, None)
        return result

    def _classify_and_cache(self, function: Function) -> tuple[_Kind, str]:
        kind, name = self._kinds[function] = _classify(function)
        if kind in (_Kind.IGNORES, _Kind.WRITES):
            self._unrecorded.add(function)
        return kind, name

    def _key(self, name: str) -> Key | None:
        """Return the journal key for the current call, or None if the call is not to be recorded."""
        place = place_of_value(sys._getframe(), name)
        return None if place is None or is_tracing() else self._journal.key(place)

    def _find(self, key: Key, origin: Origin) -> Entry | None:
        # A skipped forward pass may have left stale values in module attributes.
        if self._recorder.borrows and self._loop.is_in_step:
            origin = Origin.OWN
        return self._journal.find(key) or (self._recorder.borrow(key, origin) if origin else None)

    def _before_draw(self, name: str) -> None:
        """Record or restore the RNG states before an infrequent random draw, whose result may be used for many steps.

        Draws that occur in every step need no entry, because the journal has the RNG states of the last steps.
        """
        if (key := self._key(name)) is not None:
            place = key.name.partition(".")[0]
            if key.position - self._drawn_at.get(place, -_ROUTINE_POSITIONS - 2) > _ROUTINE_POSITIONS:
                self._recorder.follow_generators_permanently(key)
            self._drawn_at[place] = key.position

    # ---- values that the script reads into Python

    def _tensor_to_read(self, name: str, tensor: Tensor) -> Tensor:
        """Record a tensor that the script reads, e.g. with `item()`. In a replay, return the recorded tensor."""
        journal = self._journal
        is_abridged = name in ("__repr__", "__format__") and tensor.numel() > SMALL
        if is_abridged or not is_plain(tensor) or (key := self._key(name)) is None:
            return tensor
        origin = self._stand_ins.origin([tensor])
        entry = self._find(key, origin)
        if entry is not None and entry.about == describe(tensor):
            is_correct = not origin and tensor.is_cpu and tensor.is_contiguous() and bytes_of(tensor) == entry.parts[0]
            if not is_correct:  # keep a correct tensor, so that `numpy()` still shares its memory
                return tensor_of(entry.about, entry.parts[0])
        elif origin:
            self._recorder.name_line()
        elif not journal.replays and (tensor.numel() <= SMALL or journal.has_room(tensor.nbytes)):
            journal.add(key, Entry(describe(tensor), [journal.part_of(tensor)]))
        return tensor

    # ---- tensors

    def _compute(self, function: Function, kind: _Kind, name: str, arguments: Any, options: Any) -> Any:
        operands = _operands(arguments, options)
        origin = self._stand_ins.origin(operands)
        key = None
        if origin and self._loop.trains:
            origin = self._use_in_training(kind, operands)
        elif origin and kind is _Kind.COPIES and name in ("to", "cuda", "cpu") and is_hollow(arguments[0]):
            return self._move(function, arguments, options, origin)
        elif origin and kind is _Kind.IS_LOSS and self._loop.skips_work and options.get("reduction") != "none":
            key = self._key(name)
            if key is not None and (entry := self._journal.find(key)) is not None:
                return _loss_of(entry, operands)
        try:
            if kind is _Kind.DIFFERENTIATES:
                with self._unwatched:
                    result = function(*arguments, **options)
            else:
                result = function(*arguments, **options)
        except RuntimeError, IndexError:
            if not origin:
                raise
            if kind in _IN_PLACE:  # an expanded placeholder has no memory to write to
                return arguments[0]
            result = self._infer_placeholders(function, arguments, options, operands[0].device, origin)
        if kind in _IN_PLACE:
            self._note_write(kind, name, arguments and (*arguments, *options.values()), operands, origin)
            return result
        with self._safeguard:
            return self._record_or_restore(result, kind, name, operands, origin, key)
        return result

    def _record_or_restore(
        self, result: Any, kind: _Kind, name: str, operands: Sequence[Tensor], origin: Origin, key: Key | None
    ) -> Any:
        """Record an operation's result, or restore it in a replay. Return the result for the script."""
        if kind is _Kind.COMPARES:
            return self._record_or_restore_bool(name, result, origin)
        if kind is _Kind.SELECTS and type(result) is Tensor and _is_masked_selection(name, operands):
            result = self._record_or_restore_shape(name, result, origin)
        results = result if isinstance(result, (tuple, list)) else (result,)
        if _is_worth_recording(name, results, operands, origin) and (key := key or self._key(name)) is not None:
            self._record_or_restore_tensors(key, results, origin)
        elif origin:
            self._stand_ins.mark([one for one in results if not any(one is old for old in operands)], origin)
        return result

    def _use_in_training(self, kind: _Kind, operands: Sequence[Tensor]) -> Origin:
        """Warn that a real training step uses a placeholder from the replay, and unmark it to warn only once."""
        if kind is not _Kind.REPLACES or self._stand_ins.origin(operands[1:]):
            self._recorder.name_line()
            self._stand_ins.clear(operands)
        return Origin.NOTHING

    def _move(self, function: Function, arguments: Any, options: Any, origin: Origin) -> Tensor:
        """Apply `to()`, `cuda()` or `cpu()` to a placeholder. Unlike torch, do not allocate its elements."""
        tensor = arguments[0]
        corner = function(tensor[(slice(1),) * tensor.dim()], *arguments[1:], **options)
        return self._stand_ins.new(tensor.shape, corner.dtype, corner.device, origin, corner.requires_grad)

    def _infer_placeholders(
        self, function: Function, arguments: Any, options: Any, device: torch.device, origin: Origin
    ) -> Any:
        """Return placeholders for the results of a function that fails on zeros, such as a matrix inverse."""

        def placeholder(result: Tensor) -> Tensor:
            return self._stand_ins.new(result.shape, result.dtype, device, origin, result.requires_grad)

        arguments, options = tree_map_only(Tensor, lambda one: one.to("meta"), (arguments, options))
        return tree_map_only(Tensor, placeholder, function(*arguments, **options))

    def _note_write(self, kind: _Kind, name: str, arguments: Any, operands: Sequence[Tensor], origin: Origin) -> None:
        if not self._stand_ins or not arguments:
            return
        is_replaced = kind is _Kind.REPLACES and not self._stand_ins.origin(operands[1:])
        if is_replaced and (name != "__setitem__" or arguments[1] is ... or arguments[1] == slice(None)):
            self._stand_ins.note_overwritten(arguments[0])
        elif origin and name.startswith("_foreach_"):  # each target depends only on the operands at the same index
            for index, target in enumerate(arguments[0]):
                sources = [one[index] if type(one) in (list, tuple) else one for one in arguments]
                if own_origin := self._stand_ins.origin(sources):
                    self._stand_ins.mark([target], own_origin)
        elif origin:
            self._stand_ins.mark(_operands(arguments[:1], {}), origin)

    def _record_or_restore_tensors(self, key: Key, results: Sequence[Tensor], origin: Origin) -> None:
        journal, entry = self._journal, self._find(key, origin)
        if entry is not None and entry.about == [describe(one) for one in results]:
            for result, about, part in zip(results, entry.about, entry.parts, strict=True):
                self._stand_ins.overwrite(result, tensor_of(about, part))
        elif origin:
            self._stand_ins.mark(results, origin)
        elif not journal.replays:
            journal.add(key, Entry([describe(one) for one in results], [journal.part_of(one) for one in results]))

    def _record_or_restore_bool(self, name: str, answer: Any, origin: Origin) -> Any:
        if not isinstance(answer, bool) or (key := self._key(name)) is None:
            return answer
        if (entry := self._find(key, origin)) is not None:
            return entry.about
        if origin:
            self._recorder.name_line()
        else:
            self._journal.add(key, Entry(answer))
        return answer

    def _record_or_restore_shape(self, name: str, result: Tensor, origin: Origin) -> Tensor:
        """Record the shape of a masked selection. In a replay, return a placeholder with the recorded shape."""
        if not is_plain(result) or (key := self._key(f"shape of {name}")) is None:
            return result
        if not origin:
            self._journal.add(key, Entry(list(result.shape)))
        elif (entry := self._find(key, origin)) is not None:
            return self._stand_ins.new(entry.about, result.dtype, result.device, origin, result.requires_grad)
        return result


def _copies_weights(kind: _Kind, arguments: Any) -> bool:
    sources = arguments[:1] if kind is _Kind.COPIES else arguments[1:] if kind is _Kind.REPLACES else ()
    return any(type(source) is nn.Parameter for source in sources)


def _operands(arguments: Any, options: Any) -> list[Tensor]:
    operands = []
    for argument in (*arguments, *options.values()) if options else arguments:
        if isinstance(argument, Tensor):
            operands.append(argument)
        elif type(argument) in (list, tuple):
            operands += [one for one in argument if isinstance(one, Tensor)]
    return operands


def _is_masked_selection(name: str, operands: Sequence[Tensor]) -> bool:
    if name == "__getitem__":
        return any(index.dtype is torch.bool for index in operands[1:])
    return name != "where" or len(operands) == 1


def _is_worth_recording(name: str, results: Sequence[Any], operands: Sequence[Tensor], origin: Origin) -> bool:
    """Return whether to record `results`: they must be small, not be views, and not be recomputable in a replay."""
    largest = _MAX_HISTOGRAM_SIZE if name in ("bincount", "histc") else SMALL
    for result in results:
        if type(result) is not Tensor or result.numel() > largest or not is_plain(result):
            return False
    if not results or not (origin or any(_is_source(operand, results[0]) for operand in operands)):
        return largest > SMALL
    if name == "detach":  # for example, of a loss that the model stored in an attribute
        return True
    shared = {operand.untyped_storage().data_ptr() for operand in operands if is_plain(operand)}
    return not any(result.untyped_storage().data_ptr() in shared for result in results)


def _is_source(operand: Tensor, result: Tensor) -> bool:
    """Return whether `operand` is larger than `result` or part of an autograd graph, so a replay may lack it."""
    return operand.dim() > result.dim() or operand.numel() > result.numel() or operand.grad_fn is not None


def _loss_of(entry: Entry, operands: Sequence[Tensor]) -> Tensor:
    loss = tensor_of(entry.about[0], entry.parts[0]).to(operands[0].device)
    has_graph = torch.is_grad_enabled() and any(one.requires_grad for one in operands)
    return loss.requires_grad_().clone() if has_graph else loss
