"""decent-dp: averages with the weights that the neighbours had one step earlier, at every step."""

import os

import torch
from decent_dp.ddp import DecentralizedDataParallel
from loguru import logger
from torch import Tensor, nn

from benchmarks.other_libraries.engines.base import Context, Engine


def build(model: nn.Module, context: Context) -> Engine:
    """The library has no period: it exchanges at every step and updates the weights in the backward pass."""
    logger.remove()
    os.environ.setdefault("LOCAL_WORLD_SIZE", str(context.workers))
    context.process_group()
    steps = 0

    def optimizer(named: list[tuple[str, Tensor]]) -> torch.optim.Optimizer:
        return context.optimizer([parameter for _, parameter in named])

    def count() -> None:
        nonlocal steps
        steps += 1

    module = DecentralizedDataParallel(model, optim_fn=optimizer, topology="complete")
    return Engine(module, None, count, lambda: steps, collective=True)
