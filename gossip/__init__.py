"""Exchange of weights between workers, for any training loop: `attach` and `build`."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, overload

import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from gosgd.gossip.communication.membership.published_weights import consensus_of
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
    PerSyn,
)
from gosgd.gossip.methods.replicated_exchange import ReplicatedExchange
from gosgd.gossip.rules import ChocoSign, ChocoTopK, FedProx, GradientTracking, Scaffold, UpdateRule
from gosgd.gossip.runtime.health.recovery import DivergedError
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.consensus_error import consensus_error
from gosgd.gossip.weights.sharded_replicas import reshard
from gosgd.utils.errors import UserError

__all__ = [
    "EASGD",
    "METHODS",
    "AsyncDiLoCo",
    "BalancedSync",
    "ChocoSign",
    "ChocoTopK",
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
    "PerSyn",
    "ReplicatedExchange",
    "Scaffold",
    "UpdateRule",
    "attach",
    "build",
    "consensus_error",
    "consensus_of",
]


_log = logging.getLogger("gosgd")


@overload
def attach(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    method: str = ...,
    job: Job | None = ...,
    seed: int = ...,
    process_group: None = ...,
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
    **options: Any,
) -> Exchange | ReplicatedExchange:
    """Exchange weights after every `optimizer.step()`, and leave the job at the end of the block.

        with gosgd.attach(model, optimizer, rho="auto") as exchange:
            for inputs, targets in batches: ...  # an ordinary training loop
        if exchange.holds_consensus: ...  # true on one worker, whose model is the consensus of all

    After an exception this worker leaves at once, without waiting for the others. Without a `with` statement, call
    `exchange.close()` after the last step.

    Args:
        model: the model, on its device, or a list of the model and the modules that are exchanged with it.
        optimizer: the optimizer, or a list of all optimizers that change the weights. The exchange follows the steps of
            the last one, which must be the last to step in each iteration.
        method: name of the exchange method; `build` lists the names.
        job: the job and this worker's rank. By default they come from the environment that torchrun sets.
        seed: seed of the method's random choices.
        process_group: a DDP process group whose ranks act as one worker. The ranks must be consecutive and must all
            make this call, which then returns a `ReplicatedExchange`.
        options: options of the method, such as `rho`, `local` or `rule`.

    Raises:
        UserError: the method or an option is unknown or out of range, or `optimizer` is not an optimizer of this model.
    """
    given = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    # Accelerate's wrapper has no hooks; it calls `step` of the optimizer inside.
    optimizers = [getattr(one, "optimizer", one) if _is_wrapper(one) else one for one in given]
    for one in optimizers:
        if not isinstance(one, Optimizer):
            raise UserError(f"got {type(one).__name__} as optimizer, expected a torch.optim.Optimizer")
    models = [model] if isinstance(model, nn.Module) else model
    for module in models:
        reshard(module)  # after a forward pass of FSDP2 the model has other parameters than the optimizer
    weights = {id(parameter) for module in models for parameter in module.parameters()}
    trained = {id(parameter) for one in optimizers for group in one.param_groups for parameter in group["params"]}
    if not trained & weights and not _has_master_copies(models, optimizers):
        raise UserError(
            "the optimizer does not update this model's parameters; build it from model.parameters() after fully_shard"
            " and other calls that replace parameters"
        )
    exchange = build(method, model, job=job, seed=seed, process_group=process_group, **options)
    try:
        for one in optimizers:
            exchange.overlap(one)
    except UserError:
        exchange.abandon()
        raise
    for one in given:
        exchange.watch(one)
    exchange.step_after(optimizers[-1])
    outside = len(trained - weights)
    if outside and not exchange.exchanges_further_tensors:
        _log.warning(
            "%d optimizer parameters are outside the exchanged modules, so each worker keeps its own; to exchange"
            " them, pass attach([model, other], optimizer)",
            outside,
        )
    return exchange


def _has_master_copies(models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> bool:
    """Return whether the optimizers train copies of the parameters in a wider dtype, which the script copies back."""
    weights = [parameter for module in models for parameter in module.parameters() if parameter.requires_grad]
    copies = [tensor for one in optimizers for group in one.param_groups for tensor in group["params"]]
    same_size = sum(map(torch.numel, weights)) == sum(map(torch.numel, copies))
    return same_size and min(one.element_size() for one in copies) > min(one.element_size() for one in weights)


def _is_wrapper(optimizer: Any) -> bool:
    return isinstance(optimizer, Optimizer) and not hasattr(optimizer, "_optimizer_step_post_hooks")


@overload
def build(
    method: str,
    model: nn.Module | Sequence[nn.Module],
    *,
    job: Job | None = ...,
    seed: int = ...,
    process_group: None = ...,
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
    **options: Any,
) -> ReplicatedExchange: ...


def build(
    method: str,
    model: nn.Module | Sequence[nn.Module],
    *,
    job: Job | None = None,
    seed: int = 0,
    process_group: ProcessGroup | None = None,
    **options: Any,
) -> Exchange | ReplicatedExchange:
    """Build an exchange whose `step()` the loop calls after `optimizer.step()`, and `close()` at the end.

    Args:
        method: a name (`none`, `fully_sync`, `balanced_sync`, `persyn`, `easgd`, `downpour`, `gosgd`, `async_diloco`,
            `matrix`) or `package.module:Class` of a custom `Exchange`.
        model: the model, on its device, or a list of the model and the modules that are exchanged with it, such as
            regularizers with parameters.
        job: the job and this worker's rank. By default they come from the environment that torchrun sets.
        seed: seed of the method's random choices.
        process_group: a DDP process group whose ranks act as one worker. The ranks must be consecutive and must all
            make this call, which then returns a `ReplicatedExchange`.
        options: options of the method, such as `rho`.

    Raises:
        UserError: the method or an option is unknown or out of range.
    """
    if process_group is not None:
        return ReplicatedExchange(METHODS.get(method), model, process_group, job=job, seed=seed, **options)
    return METHODS.get(method)(model, job=job, seed=seed, **options)
