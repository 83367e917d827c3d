"""Runs one forward and backward pass of the sample-independence check, and intercepts every torch operator in it.

The pass has no side effects: it is aborted before it modifies a tensor that it did not create. Random numbers are
replaced by constants and batch normalization by per-sample normalization, so that neither depends on the other samples.
"""

import contextlib
import functools
import gc
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils._python_dispatch import TorchDispatchMode

from gosgd.extras.run import deviations
from gosgd.extras.run.batch_contents import tensors_in
from gosgd.extras.run.synchronous.balancing.rows.batches import Inputs
from gosgd.extras.run.synchronous.balancing.rows.computation import FOREIGN_DRAW, Computation
from gosgd.extras.run.synchronous.balancing.rows.graphs import Graph
from gosgd.extras.run.synchronous.balancing.rows.joining import Comparison
from gosgd.extras.run.synchronous.balancing.rows.module_state import Contents, ModuleSnapshot, variables_of
from gosgd.extras.run.synchronous.balancing.rows.obstacle import NotDivisibleError
from gosgd.extras.run.synchronous.balancing.rows.sketches import SKETCH_SIZE, sketch, sketch_rows
from gosgd.extras.run.trees import Tree
from gosgd.trainers.torch_settings.rng_state import comparable_rng_states, temporary_seed
from gosgd.utils.patches import patched

ROWS = -1
"""Key in `Probe.gradients` for all per-sample outputs, which share one backward pass."""
_LARGE_ELEMENTS = 2**11
"""An output with more elements per sample is stored only as a `sketch`, a small random projection."""
_COMPARISONS = {"eq": "ne", "ne": "ne", "gt": "gt", "le": "gt", "ge": "ge", "lt": "ge"}
_OPPOSITES = {"ne": "eq", "gt": "le", "ge": "lt"}
_DROPOUT_ARGUMENTS = ("dropout_p", "dropout")
_DROPOUT_OPERATORS = {"bernoulli_": 1.0, "native_dropout": 1.0}
_SAMPLING_OPERATORS = ("rand", "randn", "randint", "uniform", "normal", "exponential", "random", "log_normal", "cauchy")


@dataclass
class Probe:
    """The outputs, gradients and other observations from one pass of the sample-independence check.

    Attributes:
        skeleton, leaves: the flattened output, on the CPU. Large tensors are reduced to one `sketch` per sample.
        gradients: a `sketch` of each parameter's and input's gradient, for `ROWS` and for each other output's index.
        precision: the largest machine epsilon among the dtypes that the pass computed in.
        differences: features such as dropout, whose results depend on the batch split but are tolerated.
        row_dims: the batch dimension of each output tensor that appears to have one, by leaf index.
        sizes: the sizes of those tensors in bytes.
    """

    skeleton: bytes
    leaves: list[Any]
    gradients: dict[int, Tensor]
    precision: float
    comparisons: list[Comparison]
    differences: set[str]
    row_dims: dict[int, int] = field(default_factory=dict)
    sizes: dict[int, int] = field(default_factory=dict)


def run_probe(
    call: Computation,
    inputs: Inputs,
    select: Callable[[Inputs], Inputs],
    row_dim: Callable[[int, Tensor], int | None],
    with_autocast: bool,
) -> Probe:
    """Run a monitored forward pass on some samples, and backpropagate from each output.

    Args:
        select: picks the samples to compute. Gradients are still taken with respect to the full `inputs`.
        row_dim: returns the batch dimension of an output, given its index and value, or None if it has none.

    Raises:
        NotDivisibleError: the pass has a side effect, or uses a feature that rules out splitting its batch.
    """
    state, variables = ModuleSnapshot(call.module), Contents(variables_of(call.module))
    if state.sees_gradients:
        raise NotDivisibleError("has a gradient hook, which would see the gradients of other ranks' samples")
    _check_autocast(call.autocast)
    monitor = _OperatorMonitor(call)
    try:
        with (
            call.aside(),
            temporary_seed(0, call.device),
            torch.compiler.set_stance("force_eager"),
            _without_tf32(),
            _independent_samples(monitor, with_autocast),
        ):
            before = comparable_rng_states(call.device)
            probe = _differentiate(call, inputs, select, row_dim, monitor)
            _check_rng_use(call, probe, before)
        has_leak = monitor.has_kept_results()
    finally:
        attribute, variable = state.undo_changes(), variables.take_back_tensors()
    if attribute:
        raise NotDivisibleError(f"changes {attribute} in its forward pass")
    if has_leak:
        raise NotDivisibleError(f"keeps a result of its forward pass in {variable or 'a variable'}, as a hook does")
    return probe


def _check_autocast(dtype: torch.dtype | None) -> None:
    """Reject float16: partial batches overflow at other loss scales, so `GradScaler` would skip different steps."""
    if dtype is torch.float16:
        raise NotDivisibleError(
            "uses float16 mixed precision, whose overflows depend on the batch split", allows_batches=True
        )


def _check_rng_use(call: Computation, probe: Probe, before: tuple[Any, Any]) -> None:
    """Record a deviation from torchrun if the pass does not explain a change of RNG state, e.g. by another thread."""
    host_state, torch_state = comparable_rng_states(call.device)
    is_seen = bool(probe.differences & {"dropout", "random numbers"})
    if is_seen:
        call.guard.drawing_modules.add(call.key)
    if host_state != before[0]:
        probe.differences.add("random numbers")
    if host_state != before[0] or (torch_state != before[1] and not is_seen):
        deviations.record(FOREIGN_DRAW)


def _differentiate(
    call: Computation,
    inputs: Inputs,
    select: Callable[[Inputs], Inputs],
    row_dim: Callable[[int, Tensor], int | None],
    monitor: _OperatorMonitor,
) -> Probe:
    whole = Tree(inputs).with_tensors(lambda one: one.detach().requires_grad_(one.requires_grad))
    leaves = [one for one in (*call.module.parameters(), *Tree(whole).tensors) if one.requires_grad]
    part = Tree(select(whole)).with_tensors(monitor.copy_input)
    before = Tree(part)
    with monitor:
        result = call.run_eagerly(part)
    output, after = Tree(result), Tree(part)
    if after.skeleton != before.skeleton or list(map(id, after.tensors)) != list(map(id, before.tensors)):
        raise NotDivisibleError("changes its inputs")
    check_leaves(call, Graph.between(before.tensors, output.tensors))
    probe = Probe(output.skeleton, list(output.leaves), {}, 0.0, [], monitor.differences)
    groups = _store_outputs(probe, row_dim)
    # Drop the outputs, so that the last backward pass needs no more memory than a script that keeps only its loss.
    del result, output
    for index in list(groups):
        with _sketched_gradients(leaves) as probe.gradients[index], monitor:
            _backward(groups.pop(index), are_rows=index == ROWS, retain_graph=bool(groups))
    probe.precision, probe.comparisons = monitor.precision, list(monitor.comparisons)
    return probe


def _store_outputs(probe: Probe, row_dim: Callable[[int, Tensor], int | None]) -> dict[int, list[Tensor]]:
    """Replace the probe's output tensors with small CPU copies, and return the roots of each backward pass."""
    groups: dict[int, list[Tensor]] = {ROWS: []}
    for index, output in enumerate(probe.leaves):
        if not isinstance(output, Tensor):
            continue
        dim, kept = row_dim(index, output), output.detach()
        if output.requires_grad:
            groups.setdefault(index if dim is None else ROWS, []).append(output)
        if dim is not None:
            probe.row_dims[index], probe.sizes[index] = dim, output.nbytes
            if output.is_floating_point() and output.numel() > _LARGE_ELEMENTS * output.shape[dim]:
                kept = sketch_rows(kept.movedim(dim, 0))[(None,) * dim]
        probe.leaves[index] = kept.to("cpu", copy=True)
    return groups


def _backward(outputs: list[Tensor], are_rows: bool, retain_graph: bool) -> None:
    # Derive the gradient of per-sample outputs from their values, so that it does not depend on a sample's index.
    gradients = [one.detach().tanh().add_(0.5) if are_rows else _ramp_like(one) for one in outputs]
    if outputs:
        torch.autograd.backward(outputs, gradients, retain_graph=retain_graph)


def check_leaves(call: Computation, graph: Graph) -> None:
    """Raise `NotDivisibleError` if anything but the module's inputs and DDP parameters receives a gradient."""
    own = {id(one) for one in call.module.parameters()} & {id(one) for one in call.model.synchronized}
    if any(id(leaf) not in own for leaf in graph.leaves):
        raise NotDivisibleError(
            "uses a tensor that requires gradients but is neither an input nor one of its parameters in DDP"
        )


def _ramp_like(tensor: Tensor) -> Tensor:
    return torch.linspace(1, 2, tensor.numel(), device=tensor.device).to(tensor.dtype).view(tensor.shape)


@contextlib.contextmanager
def _sketched_gradients(leaves: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield a matrix that receives a `sketch` of each tensor's gradient on exit. `.grad` is left unchanged."""
    found: list[tuple[int, Tensor]] = []

    def take(index: int, tensor: Tensor) -> None:
        if tensor.grad is not None:
            with torch.utils._python_dispatch._disable_current_modes():
                found.append((index, sketch(tensor.grad)))
            tensor.grad = None

    sketches = torch.zeros(len(leaves), SKETCH_SIZE, dtype=torch.float64, device="cpu")
    gradients = [one.grad for one in leaves]
    register: Any = Tensor.register_post_accumulate_grad_hook
    hooks = [register(one, functools.partial(take, index)) for index, one in enumerate(leaves)]
    try:
        for one in leaves:
            one.grad = None
        yield sketches
    finally:
        for one, hook, gradient in zip(leaves, hooks, gradients, strict=True):
            hook.remove()
            one.grad = gradient
    for index, one in found:
        sketches[index] += one.cpu()


@contextlib.contextmanager
def _without_tf32() -> Iterator[None]:
    """Disable TF32 in this context. A tolerance wide enough for TF32 would hide a weak dependence between samples."""
    backends: Any = torch.backends
    cudnn, mkldnn = backends.cudnn, backends.mkldnn
    all_kernels = backends.cuda.matmul, cudnn.conv, cudnn.rnn, mkldnn.matmul, mkldnn.conv, mkldnn.rnn
    before = [kernels.fp32_precision for kernels in all_kernels]

    def set_precisions(precisions: list[str]) -> None:
        for kernels, precision in zip(all_kernels, precisions, strict=True):
            if kernels.fp32_precision != precision:
                kernels.fp32_precision = precision

    with contextlib.ExitStack() as changes:
        changes.callback(set_precisions, before)
        # Also set torch's two legacy TF32 flags, because reading them raises an error if they contradict the new ones.
        with contextlib.suppress(RuntimeError):
            changes.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
            torch.set_float32_matmul_precision("highest")
        with contextlib.suppress(RuntimeError):
            changes.callback(setattr, cudnn, "allow_tf32", cudnn.allow_tf32)
            cudnn.allow_tf32 = False
        set_precisions(["ieee"] * len(all_kernels))
        yield


@contextlib.contextmanager
def _independent_samples(monitor: _OperatorMonitor, with_autocast: bool) -> Iterator[None]:
    """Normalize per sample instead of per batch. Unless `with_autocast`, force autocast off even inside the module."""
    functional = torch.nn.functional
    set_autocast: Any = torch.set_autocast_enabled
    batch_norm = functional.batch_norm

    def per_sample_norm(
        input: Tensor,
        running_mean: Any,
        running_var: Any,
        weight: Any = None,
        bias: Any = None,
        training: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
    ) -> Tensor:
        if not training:
            return batch_norm(input, running_mean, running_var, weight, bias, training, momentum, eps)
        monitor.differences.add("batch normalization")
        rows = functional.layer_norm(input, input.shape[1:], eps=eps) if input[0].numel() > 2 else input
        shape = (-1, *[1] * (input.dim() - 2))
        rows = rows if weight is None else rows * weight.to(rows.dtype).view(shape)
        return rows if bias is None else rows + bias.to(rows.dtype).view(shape)

    def keep_off(*arguments: Any) -> None:
        monitor.wants_autocast = arguments[-1]
        set_autocast(*arguments[:-1], False)

    with contextlib.ExitStack() as changes:
        changes.enter_context(patched("torch", functional, batch_norm=per_sample_norm))
        if not with_autocast:
            changes.enter_context(torch.autocast(monitor.device.type, enabled=False))
            changes.enter_context(patched("torch", torch, set_autocast_enabled=keep_off))
        yield


class _OperatorMonitor(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Tracks the tensors that a pass creates or derives from inputs, rejects side effects and removes randomness."""

    def __init__(self, call: Computation) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.device = call.device
        self.wants_autocast = False
        self.precision = torch.finfo(torch.float64).eps
        self.comparisons: dict[Comparison, None] = {}
        self.differences: set[str] = set()
        self._names = {id(_storage(one)): name for name, one in call.module.named_buffers()}
        self._names |= {id(_storage(one)): name for name, one in call.module.named_parameters()}
        self._writable: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._from_inputs: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        norms = (one for one in call.module.modules() if isinstance(one, _BatchNorm))
        self._add(self._writable, [buffer for one in norms for buffer in one.buffers(recurse=False)])

    def copy_input(self, tensor: Tensor) -> Tensor:
        """Return a private copy of an input, and track the tensors that are derived from it."""
        copy = tensor.clone()
        self._add(self._from_inputs, [copy])
        return copy

    def has_kept_results(self) -> bool:
        """Return whether any tensor derived from the inputs is still alive, which means that the module stored it."""
        if self._from_inputs:
            gc.collect()
        return bool(self._from_inputs)

    @staticmethod
    def _add(storages: weakref.WeakValueDictionary[int, Any], tensors: Collection[Tensor]) -> None:
        for storage in map(_storage, tensors):
            if storage is not None:
                storages[id(storage)] = storage

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self.wants_autocast:
            _check_autocast(torch.get_autocast_dtype(self.device.type))
        name, arguments, written = _schema_of(function)
        given = dict(zip(arguments, args, strict=False)) | (kwargs or {})
        read = {id(_storage(one)) for one in tensors_in([*given.values()])}
        is_from_inputs = any(storage in self._from_inputs for storage in read)
        for argument in written:
            self._check_writes(tensors_in(given.get(argument)))
        if name == "_local_scalar_dense" and is_from_inputs and args[0].is_floating_point():
            raise NotDivisibleError("reads a number with item() in its forward pass")
        self._note_comparison(name, given)
        result = self._compute(function, name, given, len(args))
        results = tensors_in(result)
        self._add(self._writable, [one for one in results if id(_storage(one)) not in read])
        if is_from_inputs:
            made = [one for one in results if id(_storage(one)) in self._writable]
            self._add(self._from_inputs, made)
        self._note_precision(results)
        return result

    def _check_writes(self, tensors: Sequence[Tensor]) -> None:
        for storage in map(_storage, tensors):
            if storage is not None and id(storage) not in self._writable:
                what = "its inputs" if id(storage) in self._from_inputs else self._names.get(id(storage), "a tensor")
                raise NotDivisibleError(f"changes {what} in its forward pass")

    def _note_comparison(self, name: str, given: dict[str, Any]) -> None:
        """Record comparisons with constants, because the model may average over the elements that satisfy one."""
        if "ignore_index" in given:
            self.comparisons["ne", given["ignore_index"]] = None
        if name in _COMPARISONS and type(given["other"]) in (int, float):
            self.comparisons[_COMPARISONS[name], given["other"]] = None
            self.comparisons[_OPPOSITES[_COMPARISONS[name]], given["other"]] = None

    def _note_precision(self, results: Sequence[Tensor]) -> None:
        for one in results:
            if one.is_floating_point() and one.numel():
                self.precision = max(self.precision, torch.finfo(one.dtype).eps)

    def _compute(self, function: Any, name: str, given: dict[str, Any], positional: int) -> Any:
        is_random = torch.Tag.nondeterministic_seeded in function.tags
        # Replace a factor of 0 with 1 so that the term is checked too, as a schedule may raise its weight later.
        if name == "mul" and _is_zero(given["other"]):
            given["other"] = 1
        for key in _DROPOUT_ARGUMENTS if is_random else ():
            if given.get(key):
                self.differences.add("dropout")
                given[key] = 0.0
        values = list(given.values())
        result = function(*values[:positional], **dict(list(given.items())[positional:]))
        if is_random and not any(key in _schema_of(function)[1] for key in _DROPOUT_ARGUMENTS):
            return self._derandomize(name, given, result)
        return result

    def _derandomize(self, name: str, given: dict[str, Any], result: Any) -> Any:
        """Replace a random operator's result with a constant, so that a sample gets the same value in any batch."""
        self.differences.add("dropout" if name in _DROPOUT_OPERATORS else "random numbers")
        if name == "native_dropout":
            return given["input"].clone(), result[1].fill_(True)
        if name == "bernoulli_" or (name == "bernoulli" and "p" in given):
            return result.fill_(1)
        if name == "bernoulli":
            return result.copy_(given["self"] >= 0.5)
        if name == "multinomial":
            return result.copy_(given["self"].argmax(-1, keepdim=True))
        if name.removesuffix("_").removesuffix("_like") in _SAMPLING_OPERATORS:
            if name == "normal":
                return result.copy_(torch.as_tensor(given["mean"] + 0.5 * given.get("std", 1), device=result.device))
            return result.fill_(0.6 if result.is_floating_point() else given.get("high", given.get("to") or 2) - 1)
        return result


@functools.cache
def _schema_of(operator: Any) -> tuple[str, list[str], list[str]]:
    """Return the name of an ATen operator, the names of its arguments, and the names of those that it writes to."""
    arguments = operator._schema.arguments
    written = [one.name for one in arguments if one.alias_info is not None and one.alias_info.is_write]
    return operator.overloadpacket.__name__, [one.name for one in arguments], written


def _is_zero(factor: Any) -> bool:
    return type(factor) in (int, float) and factor == 0


def _storage(tensor: Tensor) -> Any:
    """Return a tensor's storage, which identifies its memory while that is allocated. None for sparse tensors."""
    return tensor.untyped_storage() if tensor.layout == torch.strided else None
