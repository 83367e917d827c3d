"""Keeps `SyncBatchNorm` within a worker, unless the workers average their gradients and therefore share one model."""

from typing import Any

from torch import nn

from gosgd.trainers.config import get_method_options, get_method_traits
from gosgd.trainers.loop.context import LoopContext

_STAYS_IN_WORKER_SINCE = 15
"""The first version of the run directory in which the statistics do not cross the links between workers."""


def keep_batch_norm_in_worker(context: LoopContext, model: nn.Module) -> None:
    """Replace the default group, which is the whole job under a collective method. All processes must call this."""
    run = context.run
    layers = [one for one in model.modules() if isinstance(one, nn.SyncBatchNorm) and one.process_group is None]
    has_default_group = run.train.processes > 1 or (get_method_traits(run).collective and context.job.workers > 1)
    if not (layers and has_default_group) or get_method_options(run).averages_gradients:
        return
    if context.directory.first_version() < _STAYS_IN_WORKER_SINCE and get_method_traits(run).collective:
        return
    group = context.group

    # A layer that keeps a process group cannot be deep-copied, so it has the group only during its forward pass.
    def set_group(layer: Any, *_: Any) -> None:
        layer.process_group = group

    def unset_group(layer: Any, *_: Any) -> None:
        layer.process_group = None

    for layer in layers:
        layer.register_forward_pre_hook(set_group)
        layer.register_forward_hook(unset_group, always_call=True)
