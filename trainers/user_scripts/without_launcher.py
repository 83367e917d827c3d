"""A `ScriptProcess` for one training, in a script that torchrun or plain Python has started."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch.distributed as dist

from gosgd.gossip.job import Job
from gosgd.gossip.membership.member import State
from gosgd.gossip.methods import Exchange
from gosgd.trainers.user_scripts.local_steps.with_attach import AttachedTraining
from gosgd.trainers.user_scripts.patches import torch_training
from gosgd.trainers.user_scripts.process import Choices, ScriptProcess, current_process
from gosgd.trainers.user_scripts.ranks.ranks import Ranks


def _new_process(job: Job, replaces_ddp: bool) -> ScriptProcess:
    torch_training.patch_loaders()
    torch_training.patch_optimizers()
    return ScriptProcess(job, Ranks(job), Choices(), replaces_ddp)


def follow_attached(exchange: Exchange) -> None:
    """Follow an exchange that the script has built, until it is closed. Under `gosgd run` this has been done."""
    process = current_process()
    if process is not None and (process.replaces_ddp or (process.training and process.training.exchange is exchange)):
        return
    process = _new_process(exchange.job, replaces_ddp=False)
    training = AttachedTraining(process.ranks, 1, exchange.flat.model, exchange, None, process.close)
    training.has_block = exchange.listener.has_block
    process.ranks.own.has_weights = exchange.status.state == State.ACTIVE
    process.training = exchange.listener = training


@contextlib.contextmanager
def gossip_in_place_of_ddp() -> Iterator[ScriptProcess]:
    """In the block, a model in DDP trains as under `gosgd run`. Before and after it, the process group is torch's."""
    torch_training.patch_ddp()
    process = _new_process(Job.from_environment(), replaces_ddp=True)
    with torch_training.script_group_as_default() if dist.is_initialized() else contextlib.nullcontext():
        try:
            yield process
        finally:
            if (training := process.active) is not None:
                training.exchange.abandon()
            process.close()
            process.job.directory.release()
