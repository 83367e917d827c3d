"""torch: DistributedDataParallel, PeriodicModelAverager and PostLocalSGDOptimizer."""

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

from benchmarks.other_libraries.engines.base import Context, Engine


def build(model: nn.Module, context: Context) -> Engine:
    """`ddp`, `averager` or `post_local`; the last without synchronous steps at the start."""
    context.process_group()
    local = context.optimizer(model.parameters())
    if context.variant == "ddp":
        steps = 0

        def count() -> None:
            nonlocal steps
            steps += 1

        module = DistributedDataParallel(model, gradient_as_bucket_view=True)
        return Engine(module, local, count, lambda: steps, collective=True)
    averager = PeriodicModelAverager(period=context.period, warmup_steps=0)

    def met() -> int:
        return int(averager.step) // context.period

    if context.variant == "averager":
        return Engine(model, local, lambda: averager.average_parameters(model.parameters()), met, collective=True)
    module = DistributedDataParallel(model, gradient_as_bucket_view=True)
    # By default the workers of a machine average gradients at every step; here each worker is its own subgroup.
    alone = [dist.new_group([rank]) for rank in range(context.workers)][context.rank]
    state = PostLocalSGDState(None, alone, 0, post_local_gradient_allreduce=False)  # type: ignore[no-untyped-call, unused-ignore]
    module.register_comm_hook(state, post_localSGD_hook)
    return Engine(module, PostLocalSGDOptimizer(local, averager), met=met, collective=True)
