"""Estimates the /dev/shm space that NCCL and the `DataLoader`s need, on top of gosgd's own message buffers."""

import math
import shutil
from collections.abc import Mapping

from gosgd.gossip.communication.membership.shm_directory import root
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.trainers.config import RunConfig, get_method_options, get_method_traits
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.loader_memory import DEV_SHM, LoaderQueue
from gosgd.utils.errors import UserError

MIB = 1 << 20
NCCL_BYTES_PER_RANK = 33 * MIB  # NCCL's baseline /dev/shm usage; GPUs without peer-to-peer access need more


def library_shm_bytes(
    run: RunConfig, data: Data, workers: int, gpus: int, loader_workers: int | None = None
) -> dict[str, int]:
    """Return one host's peak /dev/shm bytes for training batches, evaluation batches and NCCL.

    Args:
        loader_workers: overrides the `DataLoader`s' `num_workers`, when estimating for a different machine.
    """
    num_processes = workers * run.train.processes
    is_synchronous = get_method_traits(run).steps_together
    train_queue, eval_queue = data.loader_queues()
    if loader_workers is not None:
        train_queue, eval_queue = (
            queue._replace(workers=loader_workers) if queue.workers else queue for queue in (train_queue, eval_queue)
        )
    train_queue = _adjust_training_queue(train_queue, run, data)
    has_collectives = run.train.processes > 1 or (is_synchronous and run.run.workers > 1)
    shm_usage = {
        "training batches": num_processes * train_queue.peak_bytes(),
        "evaluation batches": num_processes * eval_queue.peak_bytes(),
        "NCCL": num_processes * NCCL_BYTES_PER_RANK if has_collectives and gpus >= num_processes else 0,
    }
    return {purpose: nbytes for purpose, nbytes in shm_usage.items() if nbytes}


def _adjust_training_queue(queue: LoaderQueue, run: RunConfig, data: Data) -> LoaderQueue:
    """Adjust the estimate of queued `DataLoader` batches for gradient accumulation and load-balanced batches."""
    method, accum_steps = get_method_options(run), run.train.grad_accum_steps
    if not queue.workers or not isinstance(method, BalancedSyncConfig):
        return queue._replace(held=accum_steps)
    global_batch_size = method.batch_size or run.run.workers * data.batch_size * accum_steps
    loads_local_slice = data.batch_parts(run.seed) is not None
    return queue._replace(
        batch_size=math.ceil(global_batch_size / run.run.workers) if loads_local_slice else global_batch_size
    )


def format_shm_usage(needs: Mapping[str, int]) -> str:
    """Format memory requirements, for example as `594 MiB (training batches 330, NCCL 264)`."""
    usage_mib = {purpose: math.ceil(nbytes / MIB) for purpose, nbytes in needs.items()}
    return f"{sum(usage_mib.values())} MiB ({', '.join(f'{purpose} {mib}' for purpose, mib in usage_mib.items())})"


def check_library_shm(needs: Mapping[str, int], messages: int) -> None:
    """Raise a `UserError` if /dev/shm cannot hold `needs` (NCCL, DataLoaders) plus `messages` bytes of send buffers."""
    if not needs:
        return
    usage = shutil.disk_usage(DEV_SHM)
    # If the message buffers alone exceed /dev/shm, they fall back to the temporary directory and do not count here.
    if messages <= usage.free and root().stat().st_dev == DEV_SHM.stat().st_dev:
        needs = {**needs, "messages": messages}
    if sum(needs.values()) <= usage.free:
        return
    size_gib = math.ceil((usage.used + sum({**needs, "messages": 1.5 * messages}.values())) / 2**30)
    loader_hint = ", or lower data.loader_workers" if "training batches" in needs else ""
    raise UserError(
        f"shared memory: got {usage.free // MIB} MiB free in {DEV_SHM}, expected {format_shm_usage(needs)}; enlarge it"
        f" (docker run --shm-size={size_gib}g, gosgd launch kubernetes --shared-memory {size_gib}Gi){loader_hint}"
    )
