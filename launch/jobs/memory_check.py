"""Memory of a job on its host and its GPUs, estimated before it starts; jobs that do not fit are refused."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.supervisor.fork_server import METHOD
from gosgd.trainers.config import RunConfig
from gosgd.trainers.optim import optimizers
from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import UserError
from gosgd.utils.patches import patch
from gosgd.utils.usable_memory import available_memory

_DRIVER_S = 10.0
_ON_GPU = ("weights", "frozen weights", "gradients", "optimizer")
_ON_HOST = ("evaluation", "checkpoint", "messages of other hosts", "process", "custom data")
LAUNCHER_BYTES = 400 * 10**6
"""The launcher and its fork server, with the libraries that the workers share."""
_FORK_BYTES, _INTERPRETER_BYTES = 40 * 10**6, 200 * 10**6
"""A worker with a tiny model, as a fork and in a fresh interpreter."""
_MOST_OPTIMIZER_STATES = 4


def memory_per_worker(
    run: RunConfig,
    exchange: MethodConfig,
    flat: FlatParameters,
    parameters: Iterable[Tensor],
    model: nn.Module | None = None,
    exact: bool = True,
) -> dict[str, int]:
    """Bytes of each component, without activations and data.

    `evaluation` is the published weights, for which gossip workers reserve memory at the start. The worker that
    evaluates needs two more vectors.
    `checkpoint` is the copy that is written while the training continues.
    `optimizer` is an upper bound for `muon` without the `model`, because hidden matrices need less than the others.
    Unless `exact`, it is one for all built-in optimizers, which saves the second that building one takes.
    """
    vector = flat.vector.nbytes
    blocks = exchange.blocks_of(flat.dimension)
    parameters = list(parameters)
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    frozen = sum(parameter.nbytes for parameter in parameters if parameter not in flat)
    gradients = sum(parameter.nbytes for parameter in trained)
    if exact or not isinstance(run.optimizer, optimizers.OptimizerConfig):
        optimizer = _optimizer_state(run, trained, model)
    else:
        optimizer = _MOST_OPTIMIZER_STATES * gradients
    publishes = exchange.publishes and (run.run.eval_every or exchange.message_slots(flat.dimension))
    in_flight = 2 * vector if exchange.exchange_delay() else 0  # in the exchange's state dict, and in the writer's copy
    return {
        "weights": vector,
        **({"frozen weights": frozen} if frozen else {}),
        "gradients": gradients,
        "optimizer": optimizer,
        "exchange": round(exchange.copies(flat.dimension) * vector),
        "evaluation": vector + vector // blocks if publishes else 0,
        "checkpoint": vector + optimizer + in_flight if run.run.checkpoint_every else 0,
    }


def process_memory(run: RunConfig, on_gpu: bool) -> int:
    """Return the bytes that the processes of a worker need without a model and data."""
    is_fork = not on_gpu and os.environ.get(METHOD) != "spawn"
    return run.train.processes * (_FORK_BYTES if is_fork else _INTERPRETER_BYTES)


def with_replicas(components: dict[str, int], replicate: int) -> dict[str, int]:
    """Add the memory of a worker's further processes, each of which has a model and an optimizer of its own."""
    if replicate == 1:
        return components
    return components | {"further processes": (replicate - 1) * sum(components.get(name, 0) for name in _ON_GPU)}


def in_host_memory(components: dict[str, int]) -> dict[str, int]:
    """Return the components of a worker on a GPU that are in the memory of its host."""
    return {name: components.get(name, 0) for name in _ON_HOST}


def _optimizer_state(run: RunConfig, trained: Iterable[Tensor], model: nn.Module | None = None) -> int:
    """Bytes of the optimizer's state after a step with parameters that have no memory."""
    groups = [{"params": list(trained)}]
    if model is not None and isinstance(run.optimizer, optimizers.OptimizerConfig):
        groups = run.optimizer.split(groups, model)
    groups = [group | {"params": list(map(_without_memory, group["params"]))} for group in groups]
    parameters = [parameter for group in groups for parameter in group["params"]]
    try:
        optimizer = optimizers.build(run.optimizer, groups if len(groups) > 1 else parameters)
        _keep_off_gpu(optimizer)
        optimizer.step()
    except UserError:
        raise
    except Exception:  # a custom optimizer that reads numbers may raise anything: as much as Adam
        return 2 * sum(parameter.nbytes for parameter in parameters)
    values = [value for state in optimizer.state.values() for value in state.values()]
    return sum(value.nbytes for value in values if isinstance(value, Tensor))


def _without_memory(parameter: Tensor) -> Tensor:
    """A parameter of the same shape on the meta device, with a gradient."""
    empty = torch.empty_like(parameter, device="meta").requires_grad_()
    empty.grad = torch.empty_like(empty)
    return empty


def _keep_off_gpu(optimizer: torch.optim.Optimizer) -> None:
    """Keep the step from asking the current GPU for its state, which would create a context there in this process."""
    check = "_accelerator_graph_capture_health_check"
    if not hasattr(optimizer, check):
        check = "_cuda_graph_capture_health_check"  # its name in torch 2.10
    patch("torch", optimizer, **{check: lambda: None})


def check_memory(
    components: dict[str, int], workers: int, on_gpu: bool = False, elsewhere: int = 0, shared: int = 0
) -> None:
    """Check that the workers of this host fit into its memory.

    Args:
        on_gpu: whether they train on GPUs; then only copies of the weights are in the memory of the host.
        elsewhere: workers of other hosts, whose published weights the worker that evaluates copies.
        shared: bytes that the host needs once.

    Raises:
        UserError: they do not.
    """
    copies, available = elsewhere * components["evaluation"], available_memory()
    once = shared + 2 * components["weights"] + copies
    if on_gpu:
        components = in_host_memory(components)
    each = sum(components.values())
    if each and workers * each + once > available:
        fit = (available - once) // each
        listed = ", ".join(f"{name} {size(count)}" for name, count in components.items() if count)
        advice = (
            f"expected at most {fit} workers on this host; set --workers {fit}"
            if fit > 0
            else "which is too little for even one worker; use a smaller model"
        )
        if copies:
            advice += f", or run.eval_every=0: an evaluation copies the weights of the other hosts, {size(copies)}"
        raise UserError(
            f"got {workers} workers that need {size(each)} of memory each ({listed}) on a host with"
            f" {size(available)}, {advice}"
        )


def _largest_gpu() -> int | None:
    """Bytes of memory of the largest NVIDIA GPU; None if unknown. To ask CUDA would initialise it in this process."""
    try:
        command = ["nvidia-smi", "--query-gpu=memory.total", "--format=csv,noheader,nounits"]
        answer = subprocess.run(command, capture_output=True, text=True, timeout=_DRIVER_S, check=True).stdout
        return max(int(line) << 20 for line in answer.split())
    except (OSError, ValueError, subprocess.SubprocessError):  # no such program, or a GPU without a known size
        return None


def check_gpu_memory(components: dict[str, int], workers: int, shard: int, count: int, replicate: int = 1) -> None:
    """Check that the workers of this host fit into its GPUs.

    Args:
        shard: processes over which each worker is distributed.
        count: number of GPUs.
        replicate: processes of each worker, if each of them needs all the memory.

    Raises:
        UserError: they do not; the message contains the setting that would fit.
    """
    if (largest := _largest_gpu()) is None:
        return
    needed = sum(components.get(name, 0) for name in _ON_GPU)

    def fits(workers: int, shard: int) -> bool:
        return -(-workers * shard // count) * needed / shard <= largest

    if fits(workers * replicate, shard):
        return
    choices = ((min(workers, count // shard), shard) for shard in range(1, count + 1))
    fitting = next((choice for choice in choices if fits(*choice)), None)
    advice = "a smaller model"
    if fitting is not None:
        advice = f"--workers {fitting[0]}" + f" train.shard={fitting[1]}" * (fitting[1] > 1)
        advice += " train.replicate=1" * (replicate > 1)
    raise UserError(
        f"got {workers} workers that need {size(needed * replicate)} of GPU memory each, not counting activations;"
        f" they do not fit on {count} GPUs with up to {size(largest)} each, so use {advice}"
    )
