"""CPU and memory requests for jobs run by a sweep, SLURM or Kubernetes."""

import contextlib
import math
from typing import Any, NamedTuple

from torch import Tensor, nn

from gosgd.launch.jobs.library_shared_memory import library_shm_bytes
from gosgd.launch.jobs.memory_check import add_replica_memory, host_memory_components, memory_per_worker
from gosgd.launch.jobs.yaml_plan import Components
from gosgd.regularizers.layer_selection import eval_mode
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig, get_method_traits
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import map_tensors
from gosgd.trainers.data.images.image_folder import ImageFolderConfig
from gosgd.trainers.data.sampling.loader_process import default_loader_workers
from gosgd.utils.usable_memory import peak_memory

GIB = 1 << 30
CPUS_PER_GPU = 4  # one for the training loop; three for the driver, communication, and checkpoints or data loading
_CUDA_LIBRARY_BYTES = 4 * GIB  # host memory allowed for the CUDA driver, cuDNN and NCCL in each process
_TORCH_COMPILE_BYTES = 2 * GIB
_LOADER_WORKER_BYTES = GIB // 2
_DECODING_CPUS = 4  # CPUs requested per training process for `DataLoader` workers that decode images
_MEMORY_SAFETY_FACTOR = 1.25
_EXAMPLE_BATCH_SIZE = 2


class Resources(NamedTuple):
    """A job's resource requirements per host; `memory` is in bytes."""

    cpus: int
    memory: int
    gpus: int


def required_cpus(run: RunConfig, workers: int, gpus: int, data: Data | None = None) -> int:
    """Return the number of CPUs to request for a host with this many workers and GPUs."""
    loader_cpus = _DECODING_CPUS if _uses_auto_loader_workers(run, data) else _configured_loader_workers(run, data)
    return cpus_with_loaders(run, workers, gpus, loader_cpus)


def cpus_with_loaders(run: RunConfig, workers: int, gpus: int, loader_cpus: int) -> int:
    """Return `required_cpus` if the `DataLoader` workers of each process need `loader_cpus`."""
    worker_cpus = workers * run.train.processes * (run.train.threads + loader_cpus)
    return max(worker_cpus + gpus, CPUS_PER_GPU * gpus)  # one extra CPU per GPU for the driver


def guess_memory(processes: int, on_gpus: bool) -> int:
    """Return the bytes to request for a job whose model and data are unknown."""
    return processes * (16 if on_gpus else 4) * GIB


def required_memory(
    run: RunConfig, components: Components, workers: int, on_gpus: bool, cpus: int | None = None
) -> int:
    """Estimate one host's memory requirement in bytes, including shared memory, rounded up to whole GiB.

    This process has loaded the same libraries and data as a worker will, so its peak RAM serves as a worker's baseline.

    Args:
        cpus: the host's CPU count; defaults to `required_cpus`.
    """
    exchange, flat, model = components.exchange, components.flat, components.model
    if on_gpus and workers != run.run.workers:
        exchange = exchange.for_gpu_hosts(flat.dimension)
    usage = memory_per_worker(run, exchange, flat, model.parameters(), model)
    data, gpus = components.data, workers * run.train.processes if on_gpus else 0
    auto_loaders = auto_loader_workers(run, data, workers, cpus or required_cpus(run, workers, gpus, data))
    loader_bytes = (auto_loaders or _configured_loader_workers(run, data)) * _LOADER_WORKER_BYTES
    shm_bytes = sum(library_shm_bytes(run, data, workers, gpus, auto_loaders).values())
    process_bytes = peak_memory() + loader_bytes + (_TORCH_COMPILE_BYTES if run.train.compile else 0)
    if on_gpus:
        # GPU workers also need CPU RAM, to build the model and to hold message buffers if CUDA IPC is unavailable.
        process_bytes += _CUDA_LIBRARY_BYTES + usage["weights"] + usage.get("frozen weights", 0)
        worker_bytes = sum(host_memory_components(usage).values()) + usage["exchange"]
    else:
        process_bytes += _activation_bytes(run, components)
        worker_bytes = sum(add_replica_memory(usage, run.train.replicate).values())
    remote_workers = run.run.workers - workers
    if remote_workers:
        num_buffers = exchange.receive_buffers(flat.dimension, run.run.workers)
        worker_bytes += num_buffers * usage["weights"] // exchange.blocks_of(flat.dimension)
    eval_bytes = 2 * usage["weights"]
    if exchange.evaluates_other_hosts and run.run.eval_every:
        eval_bytes += remote_workers * usage["evaluation"]
    # A parameter server holds the central weights, a snapshot of them, and one buffer per worker.
    server_bytes = get_method_traits(run).servers * (peak_memory() + (2 + run.run.workers) * usage["weights"])
    launcher_bytes = peak_memory()
    total_bytes = (
        workers * (worker_bytes + run.train.processes * process_bytes)
        + eval_bytes
        + server_bytes
        + launcher_bytes
        + shm_bytes
    )
    return math.ceil(_MEMORY_SAFETY_FACTOR * total_bytes / GIB) * GIB


def auto_loader_workers(run: RunConfig, data: Data, workers: int, cpus: int) -> int | None:
    """Return the default `DataLoader` worker count per process, or None if it does not depend on the CPU count."""
    if not _uses_auto_loader_workers(run, data):
        return None
    return default_loader_workers(cpus // (workers * run.train.processes))


def _uses_auto_loader_workers(run: RunConfig, data: Data | None) -> bool:
    if not isinstance(run.data, ImageFolderConfig) or run.data.loader_workers is not None:
        return False
    return not run.data.in_memory if data is None else data.loader_workers > 0


def _configured_loader_workers(run: RunConfig, data: Data | None) -> int:
    num_workers: int | None = getattr(run.data, "loader_workers", None)
    if num_workers is not None:
        return num_workers
    return 0 if data is None else data.loader_workers


def _activation_bytes(run: RunConfig, components: Components) -> int:
    """Estimate the peak activation memory in bytes from the layer outputs on an example batch.

    Training keeps all outputs, and evaluation about four at a time. The loss needs about four copies of the logits.
    """
    model, data = components.model, components.data
    output_bytes = [0]

    def record_output_size(layer: nn.Module, inputs: Any, output: Any) -> None:
        if isinstance(output, Tensor):
            output_bytes.append(output.nbytes // _EXAMPLE_BATCH_SIZE)

    with contextlib.ExitStack() as hooks, eval_mode(model):
        for layer in model.modules():
            hooks.enter_context(layer.register_forward_hook(record_output_size))
        example = map_tensors(lambda tensor: tensor.to(components.flat.vector.device), data.example())
        with contextlib.suppress(RuntimeError):  # data-dependent layers fail on the meta device
            tasks.build(run.task, data).forward(model, example)
    transient_bytes = 4 * max(output_bytes)
    eval_batch_size: int = getattr(run.data, "eval_batch_size", None) or data.batch_size
    return max(data.batch_size * (sum(output_bytes) + transient_bytes), eval_batch_size * transient_bytes)
