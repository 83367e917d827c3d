"""The CPUs, the memory and the checkpoints of a job that a scheduler starts: a sweep, SLURM or Kubernetes."""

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
"""One for the training loop, and three for the driver, the exchange and the writing of checkpoints or a data loader."""
_CUDA_LIBRARIES = 4 * GIB
"""An allowance for the host memory of the driver, cuDNN and NCCL in each process."""
_COMPILER = 2 * GIB
_LOADER_PROCESS = GIB // 2
_DECODING_CPUS = 4
"""Requested for each process that reads image files. With more CPUs it starts more `DataLoader` workers."""
_MARGIN = 1.25
_EXAMPLE_SAMPLES = 2
_CHECKPOINTS = 10
_SHORTEST_INTERVAL, _LONGEST_INTERVAL = 10, 1000
_INTERVAL_WITH_EPOCHS = 500


class Resources(NamedTuple):
    """What a job needs on one host; `memory` is in bytes."""

    cpus: int
    memory: int
    gpus: int


def with_periodic_checkpoints(run: RunConfig) -> RunConfig:
    """Give `run.checkpoint_every` a value unless the user has. It does not depend on data, which may be elsewhere."""
    if "checkpoint_every" in run.run.model_fields_set:
        return run
    every = _INTERVAL_WITH_EPOCHS
    if run.train.steps is not None:
        every = min(max(run.train.steps // _CHECKPOINTS, _SHORTEST_INTERVAL), _LONGEST_INTERVAL)
    return run.model_copy(update={"run": run.run.model_copy(update={"checkpoint_every": every})})


def cpus_of(run: RunConfig, workers: int, gpus: int, data: Data | None = None) -> int:
    """Return the CPUs for the workers of one host, which has this number of GPUs for them."""
    loaders = _DECODING_CPUS if _loaders_follow_cpus(run, data) else _fixed_loaders(run, data)
    busy = workers * run.train.processes * (run.train.threads + loaders)
    return max(busy + gpus, CPUS_PER_GPU * gpus)  # the driver of a GPU needs one


def memory_of(run: RunConfig, components: Components, workers: int, on_gpus: bool, cpus: int | None = None) -> int:
    """Estimate the bytes of memory for the workers of one host, including shared memory, in whole GiB.

    This process has imported the same libraries and read the same data as a worker will, so its peak stands for both.

    Args:
        cpus: of the host; by default those that `cpus_of` requests.
    """
    exchange, flat, model = components.exchange, components.flat, components.model
    state = memory_per_worker(run, exchange, flat, model.parameters(), model)
    data, gpus = components.data, workers * run.train.processes if on_gpus else 0
    automatic = automatic_loaders(run, data, workers, cpus or cpus_of(run, workers, gpus, data))
    loaders = (automatic or _fixed_loaders(run, data)) * _LOADER_PROCESS
    libraries = sum(library_needs(run, data, workers, gpus, automatic).values())
    process = peak_memory() + loaders + (_COMPILER if run.train.compile else 0)
    if on_gpus:
        # The model is built on the host, and messages go there if the GPUs cannot share memory.
        process += _CUDA_LIBRARIES + state["weights"] + state.get("frozen weights", 0)
        worker = sum(in_host_memory(state).values()) + state["exchange"]
    else:
        process += _activations(run, components)
        worker = sum(with_replicas(state, run.train.replicate).values())
    elsewhere = run.run.workers - workers
    if elsewhere:
        buffers = exchange.receive_buffers(flat.dimension, run.run.workers)
        worker += buffers * state["weights"] // exchange.blocks_of(flat.dimension)
    evaluator = 2 * state["weights"]
    if exchange.evaluates_other_hosts and run.run.eval_every:
        evaluator += elsewhere * state["evaluation"]
    # A server has the central variable, its snapshot, and a buffer for each worker of the job.
    servers = method_kind_of_run(run).servers * (peak_memory() + (2 + run.run.workers) * state["weights"])
    launcher = peak_memory()
    total = workers * (worker + run.train.processes * process) + evaluator + servers + launcher + libraries
    return math.ceil(_MARGIN * total / GIB) * GIB


def automatic_loaders(run: RunConfig, data: Data, workers: int, cpus: int) -> int | None:
    """Return the `DataLoader` workers of each process on a host with these CPUs; None if they do not depend on CPUs."""
    if not _loaders_follow_cpus(run, data):
        return None
    return default_loader_workers(cpus // (workers * run.train.processes))


def _loaders_follow_cpus(run: RunConfig, data: Data | None) -> bool:
    if not isinstance(run.data, ImageFolderConfig) or run.data.loader_workers is not None:
        return False
    return not run.data.in_memory if data is None else data.loader_workers > 0


def _fixed_loaders(run: RunConfig, data: Data | None) -> int:
    given: int | None = getattr(run.data, "loader_workers", None)
    if given is not None:
        return given
    return 0 if data is None else data.loader_workers


def _activations(run: RunConfig, components: Components) -> int:
    """Estimate the bytes of a training step or an evaluation from the outputs of the layers for an example.

    Training keeps all outputs, and an evaluation about four at a time. The loss needs as many copies of the logits.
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
        with contextlib.suppress(RuntimeError):  # a layer reads values, which weights without memory do not have
            tasks.build(run.task, data).forward(model, example)
    at_a_time = 4 * max(sizes)
    evaluated: int = getattr(run.data, "eval_batch_size", None) or data.batch_size
    return max(data.batch_size * (sum(sizes) + at_a_time), evaluated * at_a_time)
