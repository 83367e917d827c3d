"""Entry points that add weight exchange between workers to any training loop: `attach` and `build`."""

from collections.abc import Sequence
from typing import Any, overload

import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from gosgd.gossip.communication.membership.published_weights import consensus_of
from gosgd.gossip.compression.base import Compressor
from gosgd.gossip.methods import (
    EASGD,
    METHODS,
    AsyncDiLoCo,
    BalancedSync,
    Downpour,
    Exchange,
    FullySync,
    GoSGD,
    MatrixExchange,
    NoExchange,
    PeerToPeer,
    PerSyn,
    StreamingDiLoCo,
)
from gosgd.gossip.methods.replicated_exchange import ReplicatedExchange
from gosgd.gossip.rules import (
    AdPsgd,
    ChocoSign,
    ChocoTopK,
    DiLoCo,
    FedProx,
    GradientTracking,
    PeerRule,
    Scaffold,
    UpdateRule,
)
from gosgd.gossip.runtime.health.recovery import DivergedError
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.consensus_error import consensus_error
from gosgd.gossip.weights.sharded_replicas import reshard
from gosgd.gossip.weights.weight_checks import check_optimizer_precision
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError

__all__ = [
    "EASGD",
    "METHODS",
    "AdPsgd",
    "AsyncDiLoCo",
    "BalancedSync",
    "ChocoSign",
    "ChocoTopK",
    "Compressor",
    "DiLoCo",
    "DivergedError",
    "Downpour",
    "Exchange",
    "FedProx",
    "FullySync",
    "GoSGD",
    "GradientTracking",
    "Job",
    "MatrixExchange",
    "NoExchange",
    "PeerRule",
    "PeerToPeer",
    "PerSyn",
    "ReplicatedExchange",
    "Scaffold",
    "StreamingDiLoCo",
    "UpdateRule",
    "attach",
    "between_micro_batches",
    "build",
    "consensus_error",
    "consensus_of",
]


@overload
def attach(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    method: str = ...,
    job: Job | None = ...,
    seed: int = ...,
    process_group: None = ...,
    allow: Sequence[str] = ...,
    **options: Any,
) -> Exchange: ...


@overload
def attach(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    method: str = ...,
    job: Job | None = ...,
    seed: int = ...,
    process_group: ProcessGroup,
    allow: Sequence[str] = ...,
    **options: Any,
) -> ReplicatedExchange: ...


def attach(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    method: str = "gosgd",
    job: Job | None = None,
    seed: int = 0,
    process_group: ProcessGroup | None = None,
    allow: Sequence[str] = (),
    **options: Any,
) -> Exchange | ReplicatedExchange:
    """Exchange weights with the other workers after every `optimizer.step()`, until the `with` block ends.

        with gosgd.attach(model, optimizer, rho="auto") as exchange:
            for inputs, targets in batches: ...  # an ordinary training loop
        if exchange.holds_consensus: ...  # true on one worker, whose model is the consensus of all

    After an exception this worker leaves at once, without waiting for the others. Without a `with` statement, call
    `exchange.close()` after the last step.

    Args:
        model: the model, on its device, or a list of the model and the modules that are exchanged with it.
        optimizer: the optimizer, or a list of all optimizers that change the weights. Weights are exchanged after each
            step of the last listed optimizer, so it must step last in each iteration.
        method: name of the exchange method; `build` lists the names.
        job: the job and this worker's rank. By default they come from the environment that torchrun sets.
        seed: seed of the method's random choices.
        process_group: a DDP process group whose ranks act as one worker. The ranks must be consecutive and must all
            make this call, which then returns a `ReplicatedExchange`.
        allow: the names of checks that should not stop this job, as in `run.allow`.
        options: method-specific options, such as GoSGD's exchange rate `rho`.

    Raises:
        UserError: the method or an option is unknown or out of range, or `optimizer` is not an optimizer of this model.
    """
    outer_optimizers = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    # Accelerate's optimizer wrapper does not support step hooks, so register them on the wrapped optimizer.
    optimizers = [
        getattr(optim, "optimizer", optim) if _is_optim_wrapper(optim) else optim for optim in outer_optimizers
    ]
    for optim in optimizers:
        if not isinstance(optim, Optimizer):
            raise UserError(f"got {type(optim).__name__} as optimizer, expected a torch.optim.Optimizer")
    models = [model] if isinstance(model, nn.Module) else model
    for module in models:
        reshard(module)  # after a forward pass, FSDP2 may expose gathered parameters that the optimizer does not know
    model_param_ids = {id(parameter) for module in models for parameter in module.parameters()}
    optimizer_param_ids = {
        id(parameter) for optim in optimizers for group in optim.param_groups for parameter in group["params"]
    }
    if not optimizer_param_ids & model_param_ids and not _has_master_copies(models, optimizers):
        raise UserError(
            "the optimizer does not update this model's parameters; build it from model.parameters() after fully_shard"
            " and other calls that replace parameters"
        )
    check_optimizer_precision(optimizers, Checks(allow))
    exchange = build(method, model, job=job, seed=seed, process_group=process_group, allow=allow, **options)
    try:
        for optim in optimizers:
            exchange.overlap(optim)
    except UserError:
        exchange.abandon()
        raise
    hooks = exchange.hooks if isinstance(exchange, Exchange) else exchange
    for optim in outer_optimizers:
        hooks.watch(optim)
    hooks.step_after(optimizers[-1])
    return exchange


def between_micro_batches(exchange: Exchange | ReplicatedExchange) -> None:
    """Let GoSGD exchange during gradient accumulation, so that the later micro-batches see fresher weights.

    Call it after each backward pass of a step but the last, when no autograd graph needs the weights any more. It does
    nothing with other methods, without `overlap`, in an optimizer's closure, and with several optimizers, an update
    rule, a trace, or a sharded or replicated model.

    Args:
        exchange: the result of `attach` or `build`.
    """
    if isinstance(exchange, GoSGD):
        exchange.between_micro_batches()


def _has_master_copies(models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> bool:
    """Return whether the optimizers update higher-precision master copies of the parameters."""
    weights = [parameter for module in models for parameter in module.parameters() if parameter.requires_grad]
    masters = [tensor for item in optimizers for group in item.param_groups for tensor in group["params"]]
    same_numel = sum(map(torch.numel, weights)) == sum(map(torch.numel, masters))
    return same_numel and min(item.element_size() for item in masters) > min(item.element_size() for item in weights)


def _is_optim_wrapper(optimizer: Any) -> bool:
    return isinstance(optimizer, Optimizer) and not hasattr(optimizer, "_optimizer_step_post_hooks")


@overload
def build(
    method: str,
    model: nn.Module | Sequence[nn.Module],
    *,
    job: Job | None = ...,
    seed: int = ...,
    process_group: None = ...,
    allow: Sequence[str] = ...,
    **options: Any,
) -> Exchange: ...


@overload
def build(
    method: str,
    model: nn.Module | Sequence[nn.Module],
    *,
    job: Job | None = ...,
    seed: int = ...,
    process_group: ProcessGroup,
    allow: Sequence[str] = ...,
    **options: Any,
) -> ReplicatedExchange: ...


def build(
    method: str,
    model: nn.Module | Sequence[nn.Module],
    *,
    job: Job | None = None,
    seed: int = 0,
    process_group: ProcessGroup | None = None,
    allow: Sequence[str] = (),
    **options: Any,
) -> Exchange | ReplicatedExchange:
    """Set up weight exchange for a model. Call its `step()` after each `optimizer.step()`, and `close()` at the end.

    Args:
        method: a name (`none`, `fully_sync`, `balanced_sync`, `persyn`, `easgd`, `downpour`, `gosgd`, `async_diloco`,
            `diloco`, `matrix`, `p2p`) or `package.module:Class` of a custom `Exchange`.
        model: the model, on its device, or a list of the model and the modules that are exchanged with it, such as
            regularizers with parameters.
        job: the job and this worker's rank. By default they come from the environment that torchrun sets.
        seed: seed of the method's random choices.
        process_group: a DDP process group whose ranks act as one worker. The ranks must be consecutive and must all
            make this call, which then returns a `ReplicatedExchange`.
        allow: the names of checks that should not stop this job, as in `run.allow`.
        options: method-specific options, such as GoSGD's exchange rate `rho`.

    Raises:
        UserError: the method or an option is unknown or out of range.
    """
    if process_group is not None:
        return ReplicatedExchange(METHODS.get(method), model, process_group, job=job, seed=seed, allow=allow, **options)
    return METHODS.get(method)(model, job=job, seed=seed, allow=allow, **options)
