"""Sets up a `ScriptProcess` for one training phase, in a script started by torchrun or `python`, not `gosgd run`."""

import contextlib
from collections.abc import Iterator

import torch.distributed as dist

from gosgd.extras.run.local_steps.strategy import LocalSteps, current_local_steps
from gosgd.extras.run.local_steps.trainings import Choices, Trainings
from gosgd.extras.run.local_steps.with_attach import AttachedTraining
from gosgd.extras.run.patches import torch_distributed, torch_training
from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.job import Job


def _new_strategy(job: Job, replaces_ddp: bool) -> LocalSteps:
    torch_training.patch_loaders()
    torch_training.patch_optimizers()
    process = ScriptProcess(job, Ranks(job))
    process.strategy = strategy = LocalSteps(Trainings(process, Choices()), replaces_ddp)
    return strategy


def follow_attached(exchange: Exchange) -> None:
    """Track loaders and optimizers until the script's own `exchange` closes, unless `gosgd run` already does."""
    if (present := current_local_steps()) is not None:
        newest = present.trainings.newest
        if present.replaces_ddp or (newest is not None and newest.exchange is exchange):
            return
    trainings = _new_strategy(exchange.job, replaces_ddp=False).trainings
    training = AttachedTraining(trainings.ranks, 1, exchange.flat.model, exchange, None, trainings.process.close)
    training.has_block = exchange.listener.has_block
    trainings.ranks.own.has_weights = exchange.status.state == State.ACTIVE
    trainings.newest = exchange.listener = training


@contextlib.contextmanager
def gossip_in_place_of_ddp() -> Iterator[LocalSteps]:
    """Train DDP models with gossip inside the block, as `gosgd run` does. Restore torch's process group afterwards."""
    torch_distributed.register_backend()
    torch_training.patch_models()
    strategy = _new_strategy(Job.from_environment(), replaces_ddp=True)
    process = strategy.trainings.process
    with torch_distributed.script_group_as_default() if dist.is_initialized() else contextlib.nullcontext():
        try:
            yield strategy
        finally:
            if (training := strategy.trainings.active) is not None:
                training.exchange.abandon()
            strategy.close()
            process.close()
            process.job.directory.release()
