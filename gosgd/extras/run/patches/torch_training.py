"""Patches that let gosgd observe training in torch: loaders, optimizers, DDP, autograd, evaluation and saving.

The patches stay installed for the life of the process, but have an effect only while a `ScriptProcess` exists.
"""

import contextlib
import functools
import inspect
import os
import sys
import time
import weakref
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any, cast

import torch
from torch import nn
from torch._compile import _disable_dynamo
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from gosgd.extras.run.call_places import stack
from gosgd.extras.run.process import current_process, current_strategy, in_main_thread
from gosgd.extras.run.strategy import Forward, Function
from gosgd.extras.run.watched_pass import WatchedPass, length_of
from gosgd.gossip.weights.learning_rate_scaling import find_closure
from gosgd.utils.patches import patch, when_imported, wrap

_wrap = functools.partial(wrap, "torch")


def _uncompiled(function: Function) -> Function:
    """Exclude a function from `torch.compile`, because the script's compiled training step may call it."""
    return _disable_dynamo(function)  # type: ignore[no-any-return, unused-ignore]


# ---- loaders


class _WatchedSampler:
    """Wraps the batch sampler in a loader's iterator, so that the strategy can count, skip or replace its batches."""

    def __init__(self, loader: DataLoader[Any], sampler: Any) -> None:
        self._sampler = sampler
        self._loader = weakref.ref(loader)  # avoids a cycle, as persistent_workers keeps the iterator
        is_indexed = not isinstance(loader.dataset, IterableDataset) and getattr(loader, "in_order", True)
        self._samples = length_of(loader.dataset) if is_indexed and length_of(sampler) is not None else None

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        process = in_main_thread()
        if process is None:
            return iter(cast(Iterable[Any], self._sampler))
        begin = getattr(self._sampler, "begin_pass", None)  # only a `JobSampler` has this method
        return (begin and begin()) or process.strategy.new_pass(
            self._sampler, self._samples, self._loader(), sys._getframe()
        )


@functools.cache
def patch_loaders() -> None:
    """Patch `DataLoader`, so that each iteration draws its batch indices from a `WatchedPass`."""
    beginning: list[DataLoader[Any]] = []
    own_sampler = vars(DataLoader)["_index_sampler"].fget

    def index_sampler(loader: DataLoader[Any]) -> Any:
        sampler = own_sampler(loader)
        return _WatchedSampler(loader, sampler) if beginning and beginning[-1] is loader else sampler

    patch("torch", DataLoader, _index_sampler=property(index_sampler))

    @_wrap(DataLoader, "__iter__")
    def begin(original: Function, loader: DataLoader[Any]) -> Any:
        if (process := in_main_thread()) is None:
            return original(loader)
        beginning.append(loader)
        try:
            with process.strategy.unwatched():
                process.strategy.begin_loading(sys._getframe())
                iterator = original(loader)
        finally:
            beginning.pop()
        if isinstance(loader_pass := getattr(iterator, "_sampler_iter", None), WatchedPass):
            weakref.finalize(iterator, lambda: None if loader_pass.is_wrapped else loader_pass.abandon())
        return iterator

    @_wrap(_BaseDataLoaderIter, "__next__")
    def next_batch(original: Function, iterator: _BaseDataLoaderIter) -> Any:
        loader_pass = getattr(iterator, "_sampler_iter", None)
        if not isinstance(loader_pass, WatchedPass):
            return original(iterator)
        process = None if loader_pass.is_wrapped else in_main_thread()
        if process is not None and process.captured is not None:
            process.captured.append(loader_pass)
            loader_pass.is_wrapped = True
            process = None

        def load() -> Any:
            batch = original(iterator)
            while not loader_pass.accepts():
                batch = original(iterator)
            return batch

        began_at = time.perf_counter()
        try:
            batch = loader_pass.next_batch(load)
            current_strategy().note_loading(time.perf_counter() - began_at)
        except StopIteration:
            loader_pass.is_exhausted = True
            if process is not None:
                process.strategy.finish_pass(loader_pass)
            raise
        if process is not None:
            process.strategy.hand_over(loader_pass, sys._getframe())
        return batch


# ---- optimizers and schedulers


@functools.cache
def patch_optimizers() -> None:
    """Report each `step` call of optimizers, `GradScaler`s and torch's LR schedulers to the strategy."""

    @_uncompiled
    def before(optimizer: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        own = find_closure(arguments, options)
        closure = current_strategy().before_update(optimizer, own)
        if closure is own:
            return None
        if "closure" in options:
            return arguments, options | {"closure": closure}
        return (arguments[0], closure, *arguments[2:]), options

    @_uncompiled
    def after(optimizer: Any, *_: Any) -> None:
        current_strategy().after_update(optimizer, sys._getframe())

    register_optimizer_step_pre_hook(before)
    register_optimizer_step_post_hook(after)

    @_wrap(torch.amp.GradScaler, "step")
    def step_with_scaler(original: Function, scaler: Any, *arguments: Any, **options: Any) -> Any:
        result = original(scaler, *arguments, **options)
        current_strategy().after_scaler(scaler, sys._getframe())
        return result

    def step_scheduler(original: Function, scheduler: Any, *arguments: Any, **options: Any) -> None:
        has_arguments = any(value is not None for value in (*arguments, *options.values()))
        current_strategy().step_scheduler(scheduler, lambda: original(scheduler, *arguments, **options), has_arguments)

    for kind in vars(lr_scheduler).values():
        if isinstance(kind, type) and issubclass(kind, lr_scheduler.LRScheduler) and "step" in vars(kind):
            _wrap(kind, "step")(step_scheduler)


# ---- models


@functools.cache
def patch_models() -> None:
    """Report DDP construction, forward and backward passes, evaluation, saving and loading to the strategy."""
    _patch_ddp()
    _patch_autograd()
    _patch_uses_of_models()


@functools.cache
def patch_calls() -> None:
    """Let the strategy intercept module calls, compiled functions and gradient clipping, so a replay can skip them."""
    patch("torch", nn.Module, _compiled_call_impl=_ModuleCall())

    def on_gradients(original: Function, *arguments: Any, **options: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*arguments, **options)
        return current_strategy().call_on_gradients(original.__name__, lambda: original(*arguments, **options))

    _wrap(nn.utils, "clip_grad_norm_")(on_gradients)
    patch("torch", nn.utils.clip_grad, clip_grad_norm_=nn.utils.clip_grad_norm_)
    _wrap(torch.amp.GradScaler, "_unscale_grads_")(on_gradients)

    def unwatched(original: Function, *arguments: Any, **options: Any) -> Any:
        """Call `zero_grad` with the journal disabled, as recording would only slow its loop over the parameters."""
        with contextlib.nullcontext() if torch.compiler.is_compiling() else current_strategy().unwatched():
            return original(*arguments, **options)

    _wrap(nn.Module, "zero_grad")(unwatched)
    _wrap(torch.optim.Optimizer, "zero_grad")(unwatched)
    when_imported("torch._dynamo.eval_frame", _patch_compiler)


class _ModuleCall:
    """Intercepts module calls by replacing `_compiled_call_impl`, the attribute that `Module.compile` sets.

    Unlike a patched `__call__`, this adds no stack frame to submodule calls, and Dynamo still traces them directly.
    """

    def __get__(self, module: nn.Module | None, kind: type) -> Function | None:
        if module is None or torch.compiler.is_compiling():
            return None
        return current_strategy().call_of_module(module)


def _patch_compiler(module: Any) -> None:
    # Skip the descriptor's `__get__`, which Dynamo would recompile for each module class after a graph break.
    skip = module.FrameAction.SKIP
    module.set_code_exec_strategy(_ModuleCall.__get__.__code__, module.FrameExecStrategy(skip, skip))

    @_wrap(module._TorchDynamoContext, "__call__")
    def compile_function(original: Function, context: Any, function: Any) -> Any:
        if (context.compiler_config or {}).get("triton.cudagraphs"):
            current_strategy().note_cuda_graph(may_contain_step=False)
        compiled = original(context, function)
        if not inspect.isfunction(compiled):
            return compiled

        @functools.wraps(compiled)
        def call(*arguments: Any, **options: Any) -> Any:
            if torch.compiler.is_compiling():
                return compiled(*arguments, **options)
            return current_strategy().call_compiled(compiled, arguments, options)

        vars(call)["_torchdynamo_wrapper_id"] = id(call)  # lets a second `torch.compile` unwrap this function
        return call


def _patch_ddp() -> None:
    signature = inspect.signature(DistributedDataParallel.__init__)

    @_wrap(DistributedDataParallel, "__init__")
    def build(original: Function, *arguments: Any, **options: Any) -> None:
        given = signature.bind(*arguments, **options).arguments
        current_strategy().build_ddp(original, given.pop("self"), given)

    @_wrap(DistributedDataParallel, "register_comm_hook")
    def register_comm_hook(original: Function, ddp: Any, state: Any, hook: Any) -> None:
        current_strategy().register_comm_hook(original, ddp, state, hook)

    @_wrap(DistributedDataParallel, "_sync_buffers")
    @_uncompiled
    def sync_buffers(original: Function, ddp: Any) -> None:
        if not current_strategy().sends_buffers(ddp):
            original(ddp)

    @_uncompiled
    def begin_forward(ddp: Any, inputs: Any) -> Forward:
        return current_strategy().begin_forward(ddp, inputs, sys._getframe())

    @_uncompiled
    def end_forward(begun: Forward, output: Any) -> None:
        if begun.end is not None:
            begun.end(output)

    @_wrap(DistributedDataParallel, "forward")
    def forward(original: Function, ddp: Any, *inputs: Any, **named_inputs: Any) -> Any:
        begun = begin_forward(ddp, (inputs, named_inputs))
        if begun.is_skipped:
            return begun.output
        output = None
        try:
            output = original(ddp, *inputs, **named_inputs)
            return output
        finally:
            end_forward(begun, output)

    @_wrap(Join, "__enter__")
    def join(original: Function, context: Any) -> Any:
        if context._enable:
            current_strategy().note_join()
        return original(context)


def _patch_autograd() -> None:
    @_wrap(torch.autograd, "backward")
    @_uncompiled
    def backward(original: Function, tensors: Any, *arguments: Any, **options: Any) -> None:
        strategy = current_strategy()
        run = functools.partial(original, tensors, *arguments, **options)
        if strategy.is_in_backward:
            run()
            return
        given = dict(zip(("grad_tensors", "retain_graph", "create_graph"), arguments, strict=False)) | options
        is_usual = not given.get("create_graph") and given.get("inputs") is None
        strategy.backward(run, tensors, is_usual, sys._getframe())
        if process := in_main_thread():
            process.on_backward(tensors)

    @_wrap(torch.autograd, "grad")
    def differentiate(original: Function, *arguments: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling():
            current_strategy().note_gradient_call(bool(options.get("create_graph")))
        return original(*arguments, **options)

    @_wrap(torch.cuda.CUDAGraph, "capture_begin")
    def capture(original: Function, *arguments: Any, **options: Any) -> Any:
        if process := current_process():
            process.has_captured_graph = True
        current_strategy().note_cuda_graph(may_contain_step=not any(map(_captures_module, stack(sys._getframe()))))
        return original(*arguments, **options)


def _captures_module(frame: FrameType) -> bool:
    """Return whether `frame` is in torch code whose CUDA graphs capture only a module's forward and backward passes."""
    return frame.f_code.co_name == "make_graphed_callables" or "/torch/_inductor/" in frame.f_code.co_filename


def _patch_uses_of_models() -> None:
    @_uncompiled
    def report(module: nn.Module | None, evaluates: bool = False) -> None:
        current_strategy().before_use(module, sys._getframe(), evaluates)

    @_wrap(nn.Module, "train")
    def train(original: Function, module: nn.Module, mode: bool = True) -> Any:
        if not mode and not torch.compiler.is_compiling():
            report(module, evaluates=True)
        return original(module, mode)

    def use(original: Function, module: nn.Module, *arguments: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling():
            report(module)
        return original(module, *arguments, **options)

    _wrap(nn.Module, "state_dict")(use)
    _wrap(nn.Module, "_load_from_state_dict")(use)

    @_wrap(torch, "save")
    def save(original: Function, obj: Any, f: Any, *arguments: Any, **options: Any) -> None:
        report(None)
        current_strategy().before_save(obj)
        process = in_main_thread()
        is_archive = options.get("_use_new_zipfile_serialization", True) and isinstance(f, str | os.PathLike)
        with process.writing(Path(f)) if process and is_archive else contextlib.nullcontext():
            original(obj, f, *arguments, **options)
        if process and (file := status_of(f)):
            process.after_save(file)

    @_wrap(torch, "load")
    def load(original: Function, f: Any, *arguments: Any, **options: Any) -> Any:
        if (process := in_main_thread()) and (file := status_of(f)):
            process.after_load(file)
        return original(f, *arguments, **options)


def status_of(file: Any) -> os.stat_result | None:
    """Return the `os.stat` result for a path or an open file, or None if there is no such file."""
    with contextlib.suppress(OSError, ValueError, AttributeError):  # a missing file, or an in-memory buffer
        return os.stat(file if isinstance(file, str | os.PathLike) else file.fileno())  # noqa: PTH116
    return None
