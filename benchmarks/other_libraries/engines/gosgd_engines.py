"""Engines of gosgd: any of its methods."""

from typing import Any

from torch import nn

import gosgd
from benchmarks.other_libraries.engines.base import Context, Engine


def build(model: nn.Module, context: Context) -> Engine:
    """The training loop of docs/extending/model_and_data.md; the environment names the job directory."""
    options: dict[str, dict[str, Any]] = {"gosgd": {"rho": 1 / context.period}, "persyn": {"tau": context.period}}
    exchange: gosgd.Exchange = gosgd.build(context.variant, model, seed=0, **options.get(context.variant, {}))
    optimizer = context.optimizer(model.parameters())
    exchange.overlap(optimizer)
    module = exchange.wrap(model)

    def met() -> int:
        if context.variant == "fully_sync":
            return exchange.steps
        stats = exchange.stats()
        return int(stats.get("received") or stats.get("synchronisations") or 0)

    return Engine(module, optimizer, exchange.step, met, exchange.traits.collective)
