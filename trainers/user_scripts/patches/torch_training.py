"""All that gosgd replaces in torch for a script, and all private names of torch that this needs.

docs/scripts.md lists the replacements. They stay for the life of the process, and act only while it has a
`ScriptProcess`.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import inspect
import itertools
import logging
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import PrefixStore, Store
from torch._compile import _disable_dynamo
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.patches import patch, when_imported, wrap
from gosgd.gossip.devices.sharded_replicas import GROUP_TIMEOUT
from gosgd.gossip.queue.learning_rate_scaling import closure_in
from gosgd.gossip.weights.tensor_pieces import checksum
from gosgd.trainers.user_scripts.collectives.call import Call
from gosgd.trainers.user_scripts.collectives.script_group import BACKEND, ScriptGroup
from gosgd.trainers.user_scripts.local_steps.loader_pass import LoaderPass, length_of
from gosgd.trainers.user_scripts.process import ScriptProcess, current_process, in_main_thread

Function = Callable[..., Any]

_log = logging.getLogger("gosgd")
_IGNORED = "_ddp_params_and_buffers_to_ignore"


def _wrap(target: Any, name: str) -> Callable[[Function], None]:
    """Return `wrap` for torch. A function of distributed_c10d is replaced in torch.distributed too."""

    def replace(wrapper: Function) -> None:
        wrap("torch", target, name)(wrapper)
        if target is distributed_c10d and hasattr(dist, name):
            setattr(dist, name, getattr(target, name))

    return replace


def uncompiled(function: Function) -> Function:
    """Keep torch.compile out of a function that a compiled step of the script may call."""
    return _disable_dynamo(function)  # type: ignore[no-any-return, unused-ignore]


# ---- loaders


class _WatchedSampler:
    """Stands for the batch sampler of a loader, inside its iterator only."""

    def __init__(self, loader: DataLoader[Any], sampler: Any) -> None:
        self._sampler = sampler
        self._dataset = loader.dataset
        is_indexed = not isinstance(loader.dataset, IterableDataset) and getattr(loader, "in_order", True)
        self._samples = length_of(loader.dataset) if is_indexed and length_of(sampler) is not None else None

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        process = in_main_thread()
        if process is None:
            return iter(self._sampler)
        begin = getattr(self._sampler, "begin_pass", None)  # that of a JobSampler
        return (begin and begin()) or process.new_pass(self._sampler, self._samples, self._dataset, sys._getframe())


@functools.cache
def patch_loaders() -> None:
    """Let every iteration over a `DataLoader` be a `LoaderPass`."""
    beginning: list[DataLoader[Any]] = []
    own_sampler = vars(DataLoader)["_index_sampler"].fget

    def index_sampler(loader: DataLoader[Any]) -> Any:
        sampler = own_sampler(loader)
        return _WatchedSampler(loader, sampler) if beginning and beginning[-1] is loader else sampler

    patch("torch", DataLoader, _index_sampler=property(index_sampler))

    @_wrap(DataLoader, "__iter__")
    def begin(original: Function, loader: DataLoader[Any]) -> Any:
        if in_main_thread() is None:
            return original(loader)
        beginning.append(loader)
        try:
            iterator = original(loader)
        finally:
            beginning.pop()
        if isinstance(loader_pass := getattr(iterator, "_sampler_iter", None), LoaderPass):
            weakref.finalize(iterator, lambda: None if loader_pass.is_wrapped else loader_pass.abandon())
        return iterator

    @_wrap(_BaseDataLoaderIter, "__next__")
    def next_batch(original: Function, iterator: _BaseDataLoaderIter) -> Any:
        loader_pass = getattr(iterator, "_sampler_iter", None)
        if not isinstance(loader_pass, LoaderPass):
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

        try:
            batch = loader_pass.next_batch(load)
        except StopIteration:
            loader_pass.is_exhausted = True
            if process is not None:
                process.finish_pass(loader_pass)
            raise
        if process is not None:
            process.hand_over(loader_pass, sys._getframe())
        return batch


# ---- optimizers and schedulers


@functools.cache
def patch_optimizers() -> None:
    """Report the steps of optimizers, and let those of torch's schedulers follow the job."""

    @uncompiled
    def before(optimizer: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        if process := in_main_thread():
            process.before_update(optimizer, closure_in(arguments, options) is not None)

    @uncompiled
    def after(optimizer: Any, *_: Any) -> None:
        if process := in_main_thread():
            process.after_update(optimizer, sys._getframe())

    register_optimizer_step_pre_hook(before)
    register_optimizer_step_post_hook(after)

    @_wrap(torch.amp.GradScaler, "step")
    def step_with_scaler(original: Function, *arguments: Any, **options: Any) -> Any:
        result = original(*arguments, **options)
        if (process := in_main_thread()) and (training := process.ddp_training):
            training.count_update(sys._getframe())
        return result

    stepping: list[Any] = []

    def step_scheduler(original: Function, scheduler: Any, *arguments: Any, **options: Any) -> None:
        def step() -> None:
            stepping.append(scheduler)  # it may step those that it consists of
            try:
                original(scheduler, *arguments, **options)
            finally:
                stepping.pop()

        process = in_main_thread()
        if process is not None and process.balanced is not None and process.balanced.follows:
            process.balanced.state.add_control(scheduler)
        training = None if process is None or stepping else process.active
        if training is None:
            return step()
        has_arguments = any(value is not None for value in (*arguments, *options.values()))
        if has_arguments or getattr(scheduler, "_is_initial", False):
            step()
        else:
            training.step_scheduler(scheduler, step)
        return training.after_scheduler(scheduler, has_arguments)

    for kind in vars(lr_scheduler).values():
        if isinstance(kind, type) and issubclass(kind, lr_scheduler.LRScheduler) and "step" in vars(kind):
            _wrap(kind, "step")(step_scheduler)


# ---- models


@functools.cache
def patch_ddp() -> None:
    """Let DDP average gradients within a worker only, and report how the script uses its models."""
    _register_backend()
    # The modules by the reducers of their DDP. Accelerate's regional compilation calls a shallow copy of both.
    taken: weakref.WeakKeyDictionary[Any, weakref.ref[nn.Module]] = weakref.WeakKeyDictionary()
    synchronizes: list[bool] = []  # the script's own choice, during a forward pass
    signature = inspect.signature(DistributedDataParallel.__init__)

    @_wrap(DistributedDataParallel, "__init__")
    def build(original: Function, *arguments: Any, **options: Any) -> Any:
        process = in_main_thread()
        if process is None or not process.replaces_ddp:
            return original(*arguments, **options)
        given = signature.bind(*arguments, **options).arguments
        ddp, module = given.pop("self"), given["module"]
        if not is_data_parallel(module, given.pop("process_group", None), given.pop("device_mesh", None)):
            note_sharding("DDP over some of the ranks, or over a sharded model")
        if given.get("init_sync", True):
            take_weights_of_rank_0(module)
        is_alone = process.ranks.group.size == 1
        if is_alone:  # it will reduce nothing, which a static graph does not allow
            given["static_graph"] = False
        with _without_buckets(module) if is_alone else contextlib.nullcontext():
            original(ddp, **given | {"process_group": _own_group(process, module), "init_sync": False})
        taken[ddp.reducer] = weakref.ref(module)
        return process.models.add(module)

    @uncompiled
    def begin_forward(ddp: Any, inputs: Any) -> ScriptProcess | None:
        module = taken.get(ddp.reducer, lambda: None)()
        process = in_main_thread()
        if module is None or process is None or process.is_busy:
            return None
        process.before_forward(module, inputs, sys._getframe())
        process.is_busy = True
        synchronizes[:] = [ddp.require_backward_grad_sync]
        ddp.require_backward_grad_sync &= process.ranks.group.size > 1
        return process

    @uncompiled
    def end_forward(ddp: Any, process: ScriptProcess) -> None:
        process.is_busy = False
        ddp.require_backward_grad_sync = synchronizes.pop()

    @_wrap(DistributedDataParallel, "forward")
    def forward(original: Function, ddp: Any, *inputs: Any, **named_inputs: Any) -> Any:
        process = begin_forward(ddp, (inputs, named_inputs))
        if process is None:
            return original(ddp, *inputs, **named_inputs)
        try:
            return original(ddp, *inputs, **named_inputs)
        finally:
            end_forward(ddp, process)

    @_wrap(DistributedDataParallel, "register_comm_hook")
    def register_comm_hook(original: Function, ddp: Any, state: Any, hook: Any) -> None:
        if ddp.reducer not in taken:
            original(ddp, state, hook)
        elif ddp.process_group.size() > 1 and (state is None or isinstance(state, dist.ProcessGroup)):
            original(ddp, ddp.process_group, hook)  # the state of the usual hooks is the group over which they average
        else:
            _log.warning("DDP's communication hook is not called, because workers exchange weights and no gradients")

    @_wrap(torch.cuda.CUDAGraph, "capture_begin")
    def capture(original: Function, *arguments: Any, **options: Any) -> Any:
        if process := current_process():
            process.models.has_captured_graph = True
        return original(*arguments, **options)

    @_wrap(torch.autograd, "backward")
    @uncompiled
    def backward(original: Function, *arguments: Any, **options: Any) -> Any:
        process = in_main_thread()
        if process is None or process.is_in_backward:  # activation checkpointing has passes of its own
            return original(*arguments, **options)
        was_busy, process.is_busy, process.is_in_backward = process.is_busy, True, True
        try:
            original(*arguments, **options)
        finally:
            process.is_busy, process.is_in_backward = was_busy, False
        return process.after_backward(sys._getframe())

    _patch_uses_of_models()


def _patch_uses_of_models() -> None:
    @uncompiled
    def report(module: nn.Module | None, evaluates: bool = False) -> None:
        if process := in_main_thread():
            process.before_use(module, sys._getframe(), evaluates)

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
        process = in_main_thread()
        is_archive = options.get("_use_new_zipfile_serialization", True) and isinstance(f, str | os.PathLike)
        with process.writing(Path(f)) if process and is_archive else contextlib.nullcontext():
            original(obj, f, *arguments, **options)
        if process and (file := _status_of(f)):
            process.after_save(file)

    @_wrap(torch, "load")
    def load(original: Function, f: Any, *arguments: Any, **options: Any) -> Any:
        if (process := in_main_thread()) and (file := _status_of(f)):
            process.after_load(file)
        return original(f, *arguments, **options)


def _status_of(file: Any) -> os.stat_result | None:
    with contextlib.suppress(OSError, ValueError, AttributeError):  # it is missing, or is a buffer in memory
        return os.stat(file if isinstance(file, str | os.PathLike) else file.fileno())  # noqa: PTH116
    return None


def is_data_parallel(module: nn.Module, group: Any, mesh: Any) -> bool:
    """Return whether the arguments of DDP give each rank of the job a whole model."""
    size = mesh.size() if mesh is not None else dist.get_world_size(group)
    is_sharded = any(type(parameter).__name__ == "DTensor" for parameter in module.parameters())
    return size == dist.get_world_size() and not is_sharded


@contextlib.contextmanager
def _without_buckets(module: nn.Module) -> Iterator[None]:
    """Hide all trained parameters but the smallest from DDP, which would allocate a copy of them for its all-reduce."""
    named = [(name, one) for name, one in module.named_parameters(remove_duplicate=False) if one.requires_grad]
    ignored = vars(module).get(_IGNORED)
    smallest = min((one for name, one in named if name not in (ignored or ())), key=torch.numel, default=None)
    names = [name for name, one in named if one is not smallest]
    vars(module)[_IGNORED] = [*(ignored or ()), *names, *(f".{name}" for name in names)]  # DDP has both spellings
    try:
        yield
    finally:
        del vars(module)[_IGNORED]
        vars(module).update({} if ignored is None else {_IGNORED: ignored})


def take_weights_of_rank_0(module: nn.Module, with_buffers: bool = True) -> None:
    """Broadcast the tensors that differ between ranks. Pretrained weights are equal, and may be very large."""
    ignored = getattr(module, _IGNORED, ())
    named = (*module.named_parameters(), *(module.named_buffers() if with_buffers else ()))
    tensors = [one for name, one in named if name not in ignored and one.numel() and one.layout == torch.strided]
    own = [(tuple(tensor.shape), int(checksum(tensor))) for tensor in tensors]
    found: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(found, own)
    if any([shape for shape, _ in other] != [shape for shape, _ in own] for other in found):
        raise UserError("got models with different shapes on the ranks, expected the same one, as DDP does")
    for index, tensor in enumerate(tensors):
        # A restarted process may have other random weights than its predecessor, and gets those of a peer later.
        if any(other[index] != found[0][index] for other in found):
            dist.broadcast(tensor.detach(), 0)


def _own_group(process: ScriptProcess, module: nn.Module) -> dist.ProcessGroup:
    """Return a new group of the worker's processes: with NCCL if each has a GPU of its own, otherwise with gloo."""
    global _connects_to_nobody
    group, rank = process.ranks.group, process.ranks.visible_rank
    if group.size == 1:
        return _group_of([rank])
    device = next(module.parameters()).device
    backend = "gloo"
    if device.type != "cpu":
        gpus: list[Any] = [None] * dist.get_world_size()  # a process may see only its own, as under SLURM
        is_cuda = device.type == "cuda"
        dist.all_gather_object(gpus, str(torch.cuda.get_device_properties(device).uuid if is_cuda else device))
        if len(set(gpus[rank - group.index :][: group.size])) == group.size:
            backend = f"cpu:gloo,{device.type}:{dist.get_default_backend_for_device(device)}"
        else:
            _log.warning("the processes of a group share a GPU, so they average their gradients with gloo")
    members = list(range(rank - group.index, rank - group.index + group.size))
    _connects_to_nobody = False
    try:
        own: dist.ProcessGroup = dist.new_group(members, GROUP_TIMEOUT, backend)
    finally:
        _connects_to_nobody = True
    group.process_group = own
    return own


def _group_of(members: list[int]) -> dist.ProcessGroup:
    group: dist.ProcessGroup = dist.new_group(members, backend=BACKEND)
    return group


# ---- process groups


@functools.cache
def _register_backend() -> None:
    asked_backends: list[str] = []

    def create(options: Any, _: Any) -> ScriptGroup:
        process = current_process()
        assert process is not None
        members = options.global_ranks_in_group or range(options.group_size)
        uses_gpus = asked_backends.pop() != "gloo"
        state = process.collectives.new_group(options.group_id, members, options.timeout.total_seconds(), uses_gpus)

        def begin(call: Call) -> dist.Work:
            if current_process() is not process:
                raise UserError("torch.distributed was called outside the worker's own process, or after its end")
            return process.begin_operation(state, call, sys._getframe())

        group = ScriptGroup(options.group_rank, len(members), begin)
        group.barrier().wait()  # as in torch, the members connect now
        return group

    dist.Backend.register_backend(BACKEND, create, extended_api=True, devices=["cpu"])  # type: ignore[no-untyped-call, unused-ignore]
    signature = inspect.signature(distributed_c10d._new_process_group_helper)

    @_wrap(distributed_c10d, "_new_process_group_helper")
    def new_group(original: Function, *arguments: Any, **options: Any) -> Any:
        given = signature.bind(*arguments, **options).arguments
        asked = given["backend"]
        if current_process() is None and asked != BACKEND:
            return original(*arguments, **options)
        if asked != BACKEND and not _connects_to_nobody:
            return original(*arguments, **options)
        shown = dist.get_backend() if asked == BACKEND and dist.is_initialized() else asked
        if "nccl" in shown and not dist.is_nccl_available():  # a script for GPUs is tried without them
            shown = dist.Backend("gloo")
        asked_backends[:] = [shown]
        group, store = original(
            **given | {"backend": dist.Backend(BACKEND), "device_id": None, "backend_options": None}
        )
        if isinstance(group, ScriptGroup):  # scripts choose the device of their tensors by the name of the backend
            distributed_c10d._world.pg_map[group] = shown, store
            if process := current_process():
                process.collectives.newest_group.options = given.get("backend_options")
        return group, store

    @_wrap(distributed_c10d, "broadcast_object_list")
    def broadcast_objects(original: Function, object_list: list[Any], *arguments: Any, **options: Any) -> Any:
        given = inspect.signature(original).bind(object_list, *arguments, **options).arguments
        group = given.get("group") or dist.group.WORLD
        if not isinstance(group, ScriptGroup):
            return original(object_list, *arguments, **options)
        source = given.get("group_src")
        return group.broadcast_objects(
            object_list, dist.get_group_rank(group, given.get("src") or 0) if source is None else source
        )


_connects_to_nobody = False


def patch_process_groups(rank: int, size: int, store: Store, may_run_plain: bool) -> None:
    """Let every process group of the script be a `ScriptGroup`, which a restarted process can enter.

    Args:
        store: through which the processes of this worker find each other.
        may_run_plain: whether a script may build a job of its own, as with `torch.multiprocessing.spawn`.
    """
    global _connects_to_nobody
    _connects_to_nobody = True
    _register_backend()

    numbers = itertools.count()

    @_wrap(distributed_c10d, "init_process_group")
    def initialize(original: Function, *arguments: Any, **options: Any) -> None:
        given = inspect.signature(original).bind(*arguments, **options).arguments
        process = current_process()
        is_own_job = process is None or given.get("world_size", -1) not in (-1, size)
        if is_own_job and may_run_plain:
            global _connects_to_nobody
            _connects_to_nobody = False
            if process is not None:
                note_sharding("a process group of its own size")
            return original(*arguments, **options)  # type: ignore[no-any-return]
        if process is None:
            _refuse_own_processes("multiprocessing")
        if is_own_job:
            raise UserError(
                f"got init_process_group(world_size={given['world_size']}), expected the {size} ranks of the job; read"
                " WORLD_SIZE and RANK from the environment, as for torchrun"
            )
        backend, device = given.get("backend"), given.get("device_id")
        if device is not None and torch.accelerator.is_available():  # the real groups connect on this device
            torch.accelerator.set_device_index(device)
            backend = backend or dist.get_default_backend_for_device(torch.accelerator.current_accelerator() or "cpu")
        own_store = PrefixStore(str(next(numbers)), store)
        original(backend, store=own_store, rank=rank, world_size=size, timeout=given.get("timeout"))
        process.collectives.newest_group.options = given.get("pg_options")
        return None

    @_wrap(distributed_c10d, "destroy_process_group")
    def destroy(original: Function, *arguments: Any, **options: Any) -> None:
        if process := in_main_thread():
            process.before_use(None, sys._getframe())
            if (arguments[0] if arguments else options.get("group")) in (None, dist.group.WORLD):
                process.ranks.group.process_group = None
        original(*arguments, **options)


def patch_checkpoints() -> None:
    """Let a restarted script pass the calls of torch.distributed.checkpoint that the other ranks have behind them."""

    def patch_saving(module: Any) -> None:
        @_wrap(module, "_save_state_dict")
        def save(original: Function, *arguments: Any, **options: Any) -> Any:
            process = current_process()
            if process is None:
                return original(*arguments, **options)
            given = inspect.signature(original).bind(*arguments, **options).arguments
            metadata = process.collectives.once("save", lambda: original(**given), repeat=lambda earlier: earlier)
            if file := _status_of_metadata(given["storage_writer"]):
                process.after_save(file)
            return metadata

    def patch_loading(module: Any) -> None:
        @_wrap(module, "_load_state_dict")
        def load(original: Function, *arguments: Any, **options: Any) -> Any:
            process = current_process()
            if process is None:
                return original(*arguments, **options)
            given = inspect.signature(original).bind(*arguments, **options).arguments
            process.collectives.once("load", lambda: original(**given), lambda _: original(**given | {"no_dist": True}))
            if file := _status_of_metadata(given["storage_reader"]):
                process.after_load(file)
            return None

    def patch_background(module: Any) -> None:
        @_wrap(module._ThreadBasedAsyncCheckpointExecutor, "execute_save")
        def save_now(original: Function, *arguments: Any, **options: Any) -> Any:
            """Wait for the thread. A restart could not tell at which step its operations have taken place."""
            future = original(*arguments, **options)
            concurrent.futures.wait([future])
            return future

    when_imported("torch.distributed.checkpoint.state_dict_saver", patch_saving)
    when_imported("torch.distributed.checkpoint.state_dict_loader", patch_loading)
    when_imported("torch.distributed.checkpoint._async_thread_executor", patch_background)


def _status_of_metadata(storage: Any) -> os.stat_result | None:
    return _status_of(f"{storage.path}/.metadata") if hasattr(storage, "path") else None


@contextlib.contextmanager
def script_group_as_default() -> Iterator[None]:
    """Replace the default group of a process under torchrun in a block."""
    original = dist.group.WORLD
    dist.group.WORLD = _group_of(list(range(dist.get_world_size())))
    try:
        yield
    finally:
        dist.group.WORLD = original


# ---- other kinds of parallelism


def _refuse_own_processes(name: str) -> NoReturn:
    raise UserError(
        f"the script starts its own processes with {name}, but gosgd run starts one for each worker; call the function"
        " directly, with RANK, LOCAL_RANK and WORLD_SIZE from the environment, as for torchrun"
    )


def note_sharding(name: str) -> None:
    """Take note that the script divides the model or the optimizer among the ranks. It then runs as under torchrun.

    Raises:
        UserError: the job has local steps, for which each worker needs all of them.
    """
    process = current_process()
    if process is not None and process.balanced is not None:
        process.balanced.become_plain(f"it uses {name}")
    elif process is not None and process.ranks.size > 1:
        raise UserError(
            f"the script uses {name} across workers, but each gossip worker needs a whole model and optimizer; use DDP,"
            " or start the script with --exchange method=balanced_sync"
        )


def patch_other_parallelism() -> None:
    """Notice, before its first step, a script that does not train whole models in the processes of the job."""

    def spawn(original: Function, *arguments: Any, **options: Any) -> Any:
        process = current_process()
        if process is not None and process.balanced is None:
            _refuse_own_processes("torch.multiprocessing.spawn")
        if process is not None and process.balanced is not None and not process.balanced.follows:
            note_sharding("torch.multiprocessing.spawn")
        return original(*arguments, **options)

    for module in (sys.modules["torch.multiprocessing.spawn"], torch.multiprocessing):
        for name in ("spawn", "start_processes"):
            _wrap(module, name)(spawn)

    def noting(name: str) -> Function:
        def call(original: Function, *arguments: Any, **options: Any) -> Any:
            note_sharding(name)
            return original(*arguments, **options)

        return call

    def patch_fsdp(module: Any) -> None:
        _wrap(module.FullyShardedDataParallel, "__init__")(noting("FSDP"))
        _wrap(module, "fully_shard")(noting("FSDP (fully_shard)"))

    when_imported("torch.distributed.fsdp", patch_fsdp)
    when_imported(
        "torch.distributed.optim.zero_redundancy_optimizer",
        lambda module: _wrap(module.ZeroRedundancyOptimizer, "__init__")(noting("ZeroRedundancyOptimizer")),
    )
    when_imported("deepspeed", lambda module: wrap("deepspeed", module, "initialize")(noting("DeepSpeed")))
