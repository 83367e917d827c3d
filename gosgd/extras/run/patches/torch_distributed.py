"""Patches for torch.distributed: process groups, distributed checkpoints, and detection of non-DDP parallelism."""

import concurrent.futures
import contextlib
import functools
import inspect
import itertools
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store, distributed_c10d

from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.plain_groups import can_use_nccl
from gosgd.extras.run.collectives.script_group import BACKEND, ScriptGroup, new_script_group
from gosgd.extras.run.patches.torch_training import status_of
from gosgd.extras.run.process import current_process, current_strategy, in_main_thread
from gosgd.extras.run.strategy import Function
from gosgd.utils.errors import UserError
from gosgd.utils.patches import when_imported, wrap


def _wrap(target: Any, name: str) -> Callable[[Function], None]:
    """Return a decorator that patches `target.name`, and also its alias in `torch.distributed` if there is one."""

    def replace(wrapper: Function) -> None:
        wrap("torch", target, name)(wrapper)
        if target is distributed_c10d and hasattr(dist, name):
            setattr(dist, name, getattr(target, name))

    return replace


# ---- process groups


@functools.cache
def register_backend() -> None:
    """Register the torch.distributed backend `gosgd`, whose process groups are `ScriptGroup`s."""
    asked_backends: list[str] = []

    def create(options: Any, _: Any) -> ScriptGroup:
        process = current_process()
        assert process is not None
        members = options.global_ranks_in_group or range(options.group_size)
        uses_gpus = asked_backends.pop() != "gloo"
        state = process.collectives.new_group(options.group_id, members, options.timeout.total_seconds(), uses_gpus)

        def begin(call: CollectiveCall) -> dist.Work:
            if current_process() is not process:
                raise UserError(
                    "torch.distributed was called outside the worker's own process (in a DataLoader worker, for"
                    " example), or after the script has ended"
                )
            return process.begin_operation(state, call, sys._getframe())

        group = ScriptGroup(options.group_rank, len(members), begin, process.object_signer)
        group.barrier().wait()  # as in torch, creating a group waits for all its members
        return group

    dist.Backend.register_backend(BACKEND, create, extended_api=True, devices=["cpu"])  # type: ignore[no-untyped-call, unused-ignore]
    signature = inspect.signature(distributed_c10d._new_process_group_helper)

    @_wrap(distributed_c10d, "_new_process_group_helper")
    def new_group(original: Function, *arguments: Any, **options: Any) -> Any:
        given = signature.bind(*arguments, **options).arguments
        requested_backend = given["backend"]
        process = current_process()
        if requested_backend != BACKEND and (process is None or not process.collectives.replaces_groups):
            return original(*arguments, **options)
        reported_backend = (
            dist.get_backend() if requested_backend == BACKEND and dist.is_initialized() else requested_backend
        )
        if "nccl" in reported_backend and not can_use_nccl():  # lets a GPU script run on a host without NCCL
            reported_backend = dist.Backend("gloo")
        asked_backends[:] = [reported_backend]
        group, store = original(
            **given | {"backend": dist.Backend(BACKEND), "device_id": None, "backend_options": None}
        )
        if isinstance(group, ScriptGroup):  # report the requested backend, as scripts choose devices by its name
            distributed_c10d._world.pg_map[group] = reported_backend, store
            group.is_registered = True
            if process is not None:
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

    # All other object collectives of torch pickle and unpickle through these two functions.

    @_wrap(distributed_c10d, "_object_to_tensor")
    def pickle_object(original: Function, value: Any, device: Any, group: Any, *more: Any, **options: Any) -> Any:
        pickled, size = original(value, device, group, *more, **options)
        if not isinstance(script_group := group or dist.group.WORLD, ScriptGroup):
            return pickled, size
        signature = bytearray(script_group.signer.signature(pickled.cpu().numpy().data))
        signed = torch.cat([pickled, torch.frombuffer(signature, dtype=torch.uint8).to(device)])
        return signed, torch.tensor([len(signed)], device=device)

    @_wrap(distributed_c10d, "_tensor_to_object")
    def unpickle_object(original: Function, signed: Any, size: Any, group: Any, *more: Any, **options: Any) -> Any:
        if isinstance(script_group := group or dist.group.WORLD, ScriptGroup):
            script_group.signer.check(signed.cpu().numpy().data[: int(size)])
        return original(signed, size, group, *more, **options)


def patch_process_groups(rank: int, size: int, store: Store, may_run_plain: bool) -> None:
    """Make every process group that the script creates a `ScriptGroup`, which a restarted process can rejoin.

    Args:
        store: the store through which the processes of this worker find each other.
        may_run_plain: whether the script may create its own distributed job, as with `torch.multiprocessing.spawn`.
    """
    register_backend()
    numbers = itertools.count()

    @_wrap(distributed_c10d, "init_process_group")
    def initialize(original: Function, *arguments: Any, **options: Any) -> None:
        given = inspect.signature(original).bind(*arguments, **options).arguments
        process = current_process()
        is_own_job = process is None or given.get("world_size", -1) not in (-1, size)
        if is_own_job and may_run_plain:
            if process is not None:
                process.collectives.replaces_groups = False
                process.strategy.note_other_parallelism("a process group of its own size")
            return original(*arguments, **options)  # type: ignore[no-any-return]
        if process is None:
            raise own_processes_error("multiprocessing")
        if is_own_job:
            raise UserError(
                f"got init_process_group(world_size={given['world_size']}), expected the {size} ranks of the job; read"
                " WORLD_SIZE and RANK from the environment, as for torchrun"
            )
        backend, device = given.get("backend"), given.get("device_id")
        if device is not None and torch.accelerator.is_available():  # the underlying NCCL groups use this device
            torch.accelerator.set_device_index(device)
            process.collectives.device_id = torch.device(device)
            backend = backend or dist.get_default_backend_for_device(torch.accelerator.current_accelerator() or "cpu")
        own_store = PrefixStore(str(next(numbers)), store)
        original(backend, store=own_store, rank=rank, world_size=size, timeout=given.get("timeout"))
        process.collectives.newest_group.options = given.get("pg_options")
        return None

    @_wrap(distributed_c10d, "destroy_process_group")
    def destroy(original: Function, *arguments: Any, **options: Any) -> None:
        if process := in_main_thread():
            process.strategy.before_use(None, sys._getframe())
            if (arguments[0] if arguments else options.get("group")) in (None, dist.group.WORLD):
                process.ranks.group.process_group = None
        original(*arguments, **options)


def own_processes_error(name: str) -> UserError:
    return UserError(
        f"the script starts its own processes with {name}, but gosgd run starts one for each worker; call the function"
        " directly, with RANK, LOCAL_RANK and WORLD_SIZE from the environment, as for torchrun"
    )


def patch_checkpoints() -> None:
    """Let a restarted script replay torch.distributed.checkpoint calls that the other ranks have already completed."""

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
            """Wait for the async save, or a restarted rank could not tell at which step its collectives ran."""
            future = original(*arguments, **options)
            concurrent.futures.wait([future])
            return future

    when_imported("torch.distributed.checkpoint.state_dict_saver", patch_saving)
    when_imported("torch.distributed.checkpoint.state_dict_loader", patch_loading)
    when_imported("torch.distributed.checkpoint._async_thread_executor", patch_background)


def _status_of_metadata(storage: Any) -> os.stat_result | None:
    return status_of(f"{storage.path}/.metadata") if hasattr(storage, "path") else None


@contextlib.contextmanager
def script_group_as_default() -> Iterator[None]:
    """Under torchrun, replace the default process group with a `ScriptGroup` for the duration of the block."""
    original = dist.group.WORLD
    dist.group.WORLD = new_script_group(list(range(dist.get_world_size())))
    try:
        yield
    finally:
        dist.group.WORLD = original


# ---- other kinds of parallelism


def patch_other_parallelism() -> None:
    """Report FSDP, ZeRO, DeepSpeed and `torch.multiprocessing.spawn` to the strategy before training starts."""

    def spawn(original: Function, *arguments: Any, **options: Any) -> Any:
        if process := current_process():
            process.note_own_processes("torch.multiprocessing.spawn")
        return original(*arguments, **options)

    for module in (sys.modules["torch.multiprocessing.spawn"], torch.multiprocessing):
        for name in ("spawn", "start_processes"):
            _wrap(module, name)(spawn)

    def noting(name: str) -> Function:
        def call(original: Function, *arguments: Any, **options: Any) -> Any:
            current_strategy().note_other_parallelism(name)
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
