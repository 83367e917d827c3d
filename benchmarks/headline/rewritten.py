"""The training of train.py as a user would rewrite it for one case: with divided batches, torchft, or its DiLoCo."""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.common.torchft_job import LOOPBACK, TorchftJob, TorchftWorker
from benchmarks.headline import train

_TIME_LIMIT_S = 0.4
"""Of torchft's heartbeats. With its default, each kill would cost 5 s."""
_PATIENT_S = 30.0


def torchft_job(engine: str, workers: int, port: int, step_s: float, address: str = LOOPBACK) -> TorchftJob:
    """Return the time limits of torchft. DiLoCo has no kills, and its heartbeats queue on the link."""
    return TorchftJob(workers, port, _TIME_LIMIT_S if engine == "torchft" else _PATIENT_S, step_s + 1, address)


def _worker(
    given: argparse.Namespace, model: nn.Module, optimizer: torch.optim.Optimizer, is_async: bool = True
) -> TorchftWorker:
    workers, port = int(os.environ["WORLD_SIZE"]), int(os.environ["MASTER_PORT"])
    job = torchft_job(given.engine, workers, port, given.step_s, os.environ["MASTER_ADDR"])
    worker = TorchftWorker(job, int(os.environ["RANK"]), model, optimizer, given.address, is_async)
    if not given.restarted:  # otherwise three of four would begin without the last
        dist.init_process_group("gloo", Path("start").resolve().as_uri(), rank=worker.rank, world_size=workers)
        dist.barrier()
    return worker


def divided(given: argparse.Namespace) -> None:
    """Train with DDP, and with the parts of each batch that suit the speeds from the first step on."""
    dist.init_process_group("gloo")
    model, optimizer = train.build()
    trained = nn.parallel.DistributedDataParallel(model)
    for step in range(given.steps):
        rows = torch.split(train.sequences(step, sum(given.parts)), given.parts)[dist.get_rank()]
        torch.autograd.backward(train.loss_of(trained, rows) * len(rows) / train.BATCH)
        train.update(model, optimizer, step, given)
    if dist.get_rank() == 0:
        train.save(model.state_dict(), "model.pt")
    dist.destroy_process_group()


def torchft(given: argparse.Namespace) -> None:
    """Average the gradients of each step among the living workers. A restarted one gets the state of another."""
    model, optimizer = train.build()
    worker = _worker(given, model, optimizer)
    while (step := worker.manager.current_step()) < given.steps:
        worker.manager.start_quorum()
        torch.autograd.backward(train.loss_of(model, train.own_sequences(step)))
        if worker.average_gradients():
            train.update(model, optimizer, worker.manager.current_step() - 1, given)
        optimizer.zero_grad()
    train.save(model.state_dict(), "model.pt")
    worker.manager.shutdown(wait=False)


def diloco(given: argparse.Namespace) -> None:
    """Train with torchft's streaming DiLoCo, in eight fragments of about the same size, and save the mean."""
    from torchft.local_sgd import DiLoCo

    model, optimizer = train.build()
    worker = _worker(given, model, optimizer, is_async=False)
    fragments: list[nn.Module] = [nn.ModuleList([model.bytes, model.places]), model.head]
    for block in model.blocks:
        assert isinstance(block, train.Block)
        fragments += [nn.ModuleList([block.project, block.mix]), block.up, block.down]
    outer = [
        torch.optim.SGD(one.parameters(), given.outer_lr, given.momentum, nesterov=given.momentum > 0)
        for one in fragments
    ]
    with DiLoCo(
        worker.manager,
        fragments,
        optimizer,
        outer,
        sync_every=given.period,
        use_bucketization=True,
        fragment_sync_delay=given.delay,
        fragment_update_alpha=given.alpha,
    ):
        for step in range(given.steps):
            torch.autograd.backward(train.loss_of(model, train.own_sequences(step)))
            train.update(model, optimizer, step, given)
    mean = parameters_to_vector(model.parameters()).detach() / dist.get_world_size()
    dist.all_reduce(mean)
    vector_to_parameters(mean, model.parameters())
    if dist.get_rank() == 0:
        train.save(model.state_dict(), "model.pt")
    worker.manager.shutdown(wait=False)


ENGINES = {"divided": divided, "torchft": torchft, "diloco": diloco}


def main() -> None:
    """Train and save."""
    command = train.parser()
    command.add_argument("engine", choices=ENGINES)
    command.add_argument("--parts", type=int, nargs="+")
    command.add_argument("--address", help="of this host")
    command.add_argument("--restarted", action="store_true")
    for name in ("--period", "--delay"):
        command.add_argument(name, type=int)
    for name in ("--step-s", "--outer-lr", "--momentum", "--alpha"):
        command.add_argument(name, type=float)
    given = command.parse_args()
    ENGINES[given.engine](given)


if __name__ == "__main__":
    main()
