"""CPU and memory requests and the default checkpoint interval for jobs run by a sweep, SLURM or Kubernetes."""

from __future__ import annotations

import contextlib
import math
from typing import Any, NamedTuple

from torch import Tensor, nn

from gosgd.launch.jobs.library_shared_memory import library_needs
from gosgd.launch.jobs.memory_check import in_host_memory, memory_per_worker, with_replicas
from gosgd.launch.jobs.yaml_plan import Components
from gosgd.regularizers.layer_selection import in_evaluation
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig, method_kind_of_run
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import map_tensors
from gosgd.trainers.data.images.image_folder import ImageFolderConfig
from gosgd.trainers.data.sampling.loader_process import default_loader_workers
from gosgd.utils.usable_memory import peak_memory

GIB = 1 << 30
CPUS_PER_GPU = 4
"""One CPU for the training loop, and three for the GPU driver, communication, and checkpointing or data loading."""
_CUDA_LIBRARIES = 4 * GIB
"""An allowance for the host memory of the driver, cuDNN and NCCL in each process."""
_COMPILER = 2 * GIB
_LOADER_PROCESS = GIB // 2
_DECODING_CPUS = 4
"""CPUs requested per training process for image decoding. More CPUs result in more `DataLoader` workers."""
_MARGIN = 1.25
_EXAMPLE_SAMPLES = 2
_CHECKPOINTS = 10
_SHORTEST_INTERVAL, _LONGEST_INTERVAL = 10, 1000
_INTERVAL_WITH_EPOCHS = 500


class Resources(NamedTuple):
    """A job's resource requirements per host; `memory` is in bytes."""

    cpus: int
    memory: int
    gpus: int


def with_periodic_checkpoints(run: RunConfig) -> RunConfig:
    """Set a default `run.checkpoint_every`. It is independent of the dataset, which may exist only on the cluster."""
    if "checkpoint_every" in run.run.model_fields_set:
        return run
    interval = _INTERVAL_WITH_EPOCHS
    if run.train.steps is not None:
        interval = min(max(run.train.steps // _CHECKPOINTS, _SHORTEST_INTERVAL), _LONGEST_INTERVAL)
    return run.model_copy(update={"run": run.run.model_copy(update={"checkpoint_every": interval})})


def cpus_of(run: RunConfig, workers: int, gpus: int, data: Data | None = None) -> int:
    """Return the number of CPUs to request for a host with this many workers and GPUs."""
    loaders = _DECODING_CPUS if _loaders_follow_cpus(run, data) else _fixed_loaders(run, data)
    worker_cpus = workers * run.train.processes * (run.train.threads + loaders)
    return max(worker_cpus + gpus, CPUS_PER_GPU * gpus)  # one extra CPU per GPU for the driver


def memory_of(run: RunConfig, components: Components, workers: int, on_gpus: bool, cpus: int | None = None) -> int:
    """Estimate one host's memory requirement in bytes, including shared memory, rounded up to whole GiB.

    The launcher has loaded the same libraries and data as a worker will, so its peak memory is the worker's baseline.

    Args:
        cpus: the host's CPU count; defaults to `cpus_of`.
    """
    exchange, flat, model = components.exchange, components.flat, components.model
    state = memory_per_worker(run, exchange, flat, model.parameters(), model)
    data, gpus = components.data, workers * run.train.processes if on_gpus else 0
    auto_loaders = automatic_loaders(run, data, workers, cpus or cpus_of(run, workers, gpus, data))
    loaders = (auto_loaders or _fixed_loaders(run, data)) * _LOADER_PROCESS
    libraries = sum(library_needs(run, data, workers, gpus, auto_loaders).values())
    process = peak_memory() + loaders + (_COMPILER if run.train.compile else 0)
    if on_gpus:
        # The model is first built in host memory, and messages fall back to host memory without CUDA IPC.
        process += _CUDA_LIBRARIES + state["weights"] + state.get("frozen weights", 0)
        worker = sum(in_host_memory(state).values()) + state["exchange"]
    else:
        process += _activations(run, components)
        worker = sum(with_replicas(state, run.train.replicate).values())
    remote_workers = run.run.workers - workers
    if remote_workers:
        buffers = exchange.receive_buffers(flat.dimension, run.run.workers)
        worker += buffers * state["weights"] // exchange.blocks_of(flat.dimension)
    evaluator = 2 * state["weights"]
    if exchange.evaluates_other_hosts and run.run.eval_every:
        evaluator += remote_workers * state["evaluation"]
    # A parameter server holds the central weights, a snapshot of them, and one buffer per worker.
    servers = method_kind_of_run(run).servers * (peak_memory() + (2 + run.run.workers) * state["weights"])
    launcher = peak_memory()
    total = workers * (worker + run.train.processes * process) + evaluator + servers + launcher + libraries
    return math.ceil(_MARGIN * total / GIB) * GIB


def automatic_loaders(run: RunConfig, data: Data, workers: int, cpus: int) -> int | None:
    """Return the default `DataLoader` worker count per process, or None if it does not depend on the CPU count."""
    if not _loaders_follow_cpus(run, data):
        return None
    return default_loader_workers(cpus // (workers * run.train.processes))


def _loaders_follow_cpus(run: RunConfig, data: Data | None) -> bool:
    if not isinstance(run.data, ImageFolderConfig) or run.data.loader_workers is not None:
        return False
    return not run.data.in_memory if data is None else data.loader_workers > 0


def _fixed_loaders(run: RunConfig, data: Data | None) -> int:
    configured: int | None = getattr(run.data, "loader_workers", None)
    if configured is not None:
        return configured
    return 0 if data is None else data.loader_workers


def _activations(run: RunConfig, components: Components) -> int:
    """Estimate the peak activation memory in bytes from the layer outputs on an example batch.

    Training keeps all outputs, and evaluation about four at a time. The loss needs about four copies of the logits.
    """
    model, data = components.model, components.data
    sizes = [0]

    def record(layer: nn.Module, inputs: Any, output: Any) -> None:
        if isinstance(output, Tensor):
            sizes.append(output.nbytes // _EXAMPLE_SAMPLES)

    with contextlib.ExitStack() as hooks, in_evaluation(model):
        for layer in model.modules():
            hooks.enter_context(layer.register_forward_hook(record))
        example = map_tensors(lambda tensor: tensor.to(components.flat.vector.device), data.example())
        with contextlib.suppress(RuntimeError):  # data-dependent layers fail on the meta device
            tasks.build(run.task, data).forward(model, example)
    transient_bytes = 4 * max(sizes)
    eval_batch_size: int = getattr(run.data, "eval_batch_size", None) or data.batch_size
    return max(data.batch_size * (sum(sizes) + transient_bytes), eval_batch_size * transient_bytes)
