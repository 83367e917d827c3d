"""Estimates a job's host and GPU memory before launch, and rejects jobs that do not fit."""

import os
import subprocess
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping_config import OverlappingConfig
from gosgd.gossip.rules.execution.master_weights import uses_master_weights
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.supervisor.fork_server import START_METHOD_ENV
from gosgd.trainers.config import RunConfig, get_method_traits
from gosgd.trainers.optim import optimizers
from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import UserError
from gosgd.utils.patches import patch
from gosgd.utils.usable_memory import available_memory

_NVIDIA_SMI_TIMEOUT_S = 10.0
_GPU_COMPONENTS = ("weights", "frozen weights", "gradients", "optimizer")
_HOST_COMPONENTS = ("evaluation", "checkpoint", "messages of other hosts", "process", "custom data")
LAUNCHER_BYTES = 400 * 10**6  # RAM for the launcher's own processes, including libraries shared with workers
_FORKED_PROCESS_BYTES, _SPAWNED_PROCESS_BYTES = 40 * 10**6, 200 * 10**6
_MAX_OPTIMIZER_STATES = 4


def memory_per_worker(
    run: RunConfig,
    exchange: MethodConfig,
    flat: FlatParameters,
    parameters: Iterable[Tensor],
    model: nn.Module | None = None,
    exact: bool = True,
) -> dict[str, int]:
    """Estimate a worker's memory in bytes, by purpose (weights, gradients, ...), excluding activations and data.

    The `evaluation` entry is the copy of the weights that a worker shares for evaluating the averaged model, and
    `checkpoint` is the staging copy for asynchronous checkpointing. `simulation` is the copy from before the current
    step, on the model's device, with which a simulated asynchronous worker takes part in evaluations.

    Args:
        model: used to find the layers for which Muon keeps less state. If None, Muon's state is overestimated.
        exact: if False, use an upper bound for a built-in optimizer's state, since measuring it takes about a second.
    """
    weight_bytes = flat.vector.nbytes
    num_blocks = exchange.blocks_of(flat.dimension)
    parameters = list(parameters)
    trainable_params = [parameter for parameter in parameters if parameter.requires_grad]
    frozen_bytes = sum(parameter.nbytes for parameter in parameters if parameter not in flat)
    gradient_bytes = sum(parameter.nbytes for parameter in trainable_params)
    if exact or not isinstance(run.optimizer, optimizers.OptimizerConfig):
        optimizer_bytes = _optimizer_state_bytes(run, trainable_params, model)
    else:
        optimizer_bytes = _MAX_OPTIMIZER_STATES * gradient_bytes
    publishes_snapshot = exchange.publishes and (run.run.eval_every or exchange.message_slots(flat.dimension))
    # If communication overlaps with compute, a checkpoint copies the in-flight weights twice (state_dict and writer).
    in_flight_bytes = 2 * weight_bytes if exchange.exchange_delay() else 0
    copy_bytes, remainder_bytes = weight_bytes, 0
    if isinstance(exchange, OverlappingConfig) and (rule := exchange.block_rule()):  # and likewise the state of a rule
        if uses_master_weights(rule, exchange.message_compression() is not None, flat):
            copy_bytes = remainder_bytes = 4 * flat.dimension
        in_flight_bytes = round(2 * (exchange.checkpointed_copies() * copy_bytes + remainder_bytes))
    keeps_earlier_weights = run.simulate and run.run.eval_every and not get_method_traits(run).steps_together
    return {
        "weights": weight_bytes,
        **({"frozen weights": frozen_bytes} if frozen_bytes else {}),
        "gradients": gradient_bytes,
        "optimizer": optimizer_bytes,
        "exchange": round(exchange.copies(flat.dimension) * copy_bytes) + remainder_bytes,
        "evaluation": weight_bytes + weight_bytes // num_blocks if publishes_snapshot else 0,
        **({"simulation": weight_bytes} if keeps_earlier_weights else {}),
        "checkpoint": weight_bytes + optimizer_bytes + in_flight_bytes if run.run.checkpoint_every else 0,
    }


def process_memory(run: RunConfig, on_gpu: bool) -> int:
    """Return the baseline RAM in bytes of one worker's Python processes, before they load a model or data."""
    is_fork = not on_gpu and os.environ.get(START_METHOD_ENV) != "spawn"
    return run.train.processes * (_FORKED_PROCESS_BYTES if is_fork else _SPAWNED_PROCESS_BYTES)


def add_replica_memory(components: dict[str, int], replicate: int) -> dict[str, int]:
    """Extend a worker's memory estimate to `replicate` DDP processes, each with its own model and optimizer."""
    if replicate == 1:
        return components
    return components | {
        "further processes": (replicate - 1) * sum(components.get(name, 0) for name in _GPU_COMPONENTS)
    }


def host_memory_components(components: dict[str, int]) -> dict[str, int]:
    """Return the entries of a memory estimate that occupy CPU RAM even when the worker trains on a GPU."""
    return {name: components.get(name, 0) for name in _HOST_COMPONENTS}


def _optimizer_state_bytes(run: RunConfig, trainable_params: Iterable[Tensor], model: nn.Module | None = None) -> int:
    """Measure the optimizer state in bytes by taking one step on the meta device."""
    groups = [{"params": list(trainable_params)}]
    if model is not None and isinstance(run.optimizer, optimizers.OptimizerConfig):
        groups = run.optimizer.split(groups, model)
    groups = [group | {"params": list(map(_meta_parameter, group["params"]))} for group in groups]
    parameters = [parameter for group in groups for parameter in group["params"]]
    try:
        optimizer = optimizers.build(run.optimizer, groups if len(groups) > 1 else parameters)
        _disable_graph_capture_check(optimizer)
        optimizer.step()
    except UserError:
        raise
    except Exception:  # a custom optimizer may fail on meta tensors; assume the state size of Adam
        return 2 * sum(parameter.nbytes for parameter in parameters)
    state_values = [value for state in optimizer.state.values() for value in state.values()]
    return sum(value.nbytes for value in state_values if isinstance(value, Tensor))


def _meta_parameter(parameter: Tensor) -> Tensor:
    meta_parameter = torch.empty_like(parameter, device="meta").requires_grad_()
    meta_parameter.grad = torch.empty_like(meta_parameter)
    return meta_parameter


def _disable_graph_capture_check(optimizer: torch.optim.Optimizer) -> None:
    """Disable the optimizer's CUDA graph capture check, which would create a CUDA context in the launcher."""
    for name in ("_accelerator_graph_capture_health_check", "_cuda_graph_capture_health_check"):
        if hasattr(optimizer, name):
            patch("torch", optimizer, **{name: lambda: None})


def check_memory(
    components: dict[str, int], workers: int, on_gpu: bool = False, elsewhere: int = 0, shared: int = 0
) -> None:
    """Raise a `UserError` if this host's workers do not fit in host memory.

    Args:
        on_gpu: whether the workers train on GPUs, in which case only their host-side buffers count.
        elsewhere: number of workers on other hosts whose weights are copied to this host for evaluation.
        shared: bytes needed once per host rather than per worker, such as for the launcher process.
    """
    remote_bytes, free_bytes = elsewhere * components["evaluation"], available_memory()
    host_bytes = shared + 2 * components["weights"] + remote_bytes
    if on_gpu:
        components = host_memory_components(components)
    components = components | {"checkpoint": 0}  # without memory for a copy, a worker waits for the write instead
    worker_bytes = sum(components.values())
    if worker_bytes and workers * worker_bytes + host_bytes > free_bytes:
        max_workers = (free_bytes - host_bytes) // worker_bytes
        breakdown = ", ".join(f"{name} {size(nbytes)}" for name, nbytes in components.items() if nbytes)
        advice = (
            f"expected at most {max_workers} workers on this host; set --workers {max_workers}"
            if max_workers > 0
            else "which is too little for even one worker; use a smaller model"
        )
        if remote_bytes:
            advice += (
                f", or run.eval_every=0: an evaluation copies the weights of the other hosts, {size(remote_bytes)}"
            )
        raise UserError(
            f"got {workers} workers that need {size(worker_bytes)} of memory each ({breakdown}) on a host with"
            f" {size(free_bytes)}, {advice}"
        )


def _largest_gpu_bytes() -> int | None:
    """Return the largest GPU's memory in bytes, or None if unknown. Uses nvidia-smi to avoid initializing CUDA."""
    try:
        command = ["nvidia-smi", "--query-gpu=memory.total", "--format=csv,noheader,nounits"]
        output = subprocess.run(
            command, capture_output=True, text=True, timeout=_NVIDIA_SMI_TIMEOUT_S, check=True
        ).stdout
        return max(int(line) << 20 for line in output.split())
    except OSError, ValueError, subprocess.SubprocessError:  # nvidia-smi is missing or reports no size
        return None


def check_gpu_memory(components: dict[str, int], workers: int, shard: int, count: int, replicate: int = 1) -> None:
    """Raise a `UserError` that suggests a working setting if this host's workers do not fit in GPU memory.

    Args:
        shard: number of processes that each worker's model is sharded across.
        count: number of GPUs.
        replicate: number of full model replicas per worker.
    """
    if (gpu_bytes := _largest_gpu_bytes()) is None:
        return
    state_bytes = sum(components.get(name, 0) for name in _GPU_COMPONENTS)

    def fits_on_gpus(workers: int, shard: int) -> bool:
        return -(-workers * shard // count) * state_bytes / shard <= gpu_bytes

    if fits_on_gpus(workers * replicate, shard):
        return
    layouts = ((min(workers, count // shard), shard) for shard in range(1, count + 1))
    best_layout = next((choice for choice in layouts if fits_on_gpus(*choice)), None)
    advice = "a smaller model"
    if best_layout is not None:
        advice = f"--workers {best_layout[0]}" + f" train.shard={best_layout[1]}" * (best_layout[1] > 1)
        advice += " train.replicate=1" * (replicate > 1)
    raise UserError(
        f"got {workers} workers that need {size(state_bytes * replicate)} of GPU memory each, not counting activations;"
        f" they do not fit on {count} GPUs with up to {size(gpu_bytes)} each, so use {advice}"
    )
