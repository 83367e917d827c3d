"""Custom training loops with a slow evaluation or their own DataLoaders. They record their progress in files."""

import itertools
import multiprocessing
import os
import signal
import subprocess
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader


def note(name):
    with Path(name).open("a") as file:
        file.write(".")


def noted(name):
    return len(Path(name).read_text()) if Path(name).exists() else 0


def train(worker, evaluate, batches=None, before_step=lambda step: None):
    model = torch.nn.Linear(1, 1).to(worker.device)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    size = 8 // worker.world_size
    batches = batches or (torch.randn(size) for _ in itertools.count())
    # Wait until all workers have started, so that a short exchange.timeout_s does not have to cover start-up.
    note(f"started-{worker.rank}")
    while not all(noted(f"started-{rank}") for rank in range(worker.workers)):
        time.sleep(0.01)
    model = worker.attach(model, optimizer, evaluate=evaluate)
    for step in worker.steps():
        before_step(step)
        optimizer.zero_grad()
        model(next(batches).view(-1, 1).to(worker.device)).square().mean().backward()
        optimizer.step()
        note(f"steps-{worker.rank}")


def long_evaluation(worker, seconds=0.0, calls=(1,), patience_s=60.0, freezes=False):
    """Train with an `evaluate` that takes `seconds` on worker 0 in the calls whose numbers are listed in `calls`."""
    from gosgd.trainers.worker import shutdown

    shutdown._TIMEOUT_S = patience_s  # the only timeout of gossip workers; there is no config option for it

    def evaluate(model):
        note(f"evaluations-{worker.rank}")
        if worker.rank == 0 and noted("evaluations-0") in calls:
            if freezes:
                os.kill(os.getpid(), signal.SIGSTOP)
            time.sleep(seconds)
        return {"loss": model.weight.sum()}

    train(worker, evaluate, before_step=lambda step: time.sleep(0.02))


def unfinished_collective(worker):
    def evaluate(model):
        dist.all_reduce(torch.ones(1), async_op=True)
        return {"loss": 1.0}

    train(worker, evaluate)


def own_loaders(worker, context="fork", persistent=False):
    options = {"batch_size": 2, "num_workers": 1, "multiprocessing_context": context, "persistent_workers": persistent}
    training, validation = DataLoader(torch.randn(16) + worker.rank, **options), DataLoader(torch.randn(6), **options)

    def evaluate(model):
        return {"loss": sum(model(batch.view(-1, 1)).square().mean() for batch in validation)}

    batches = (batch for _ in itertools.count() for batch in training)
    train(worker, evaluate, batches, lambda step: time.sleep(0.02))


def terminate_a_program(samples):
    with subprocess.Popen(["sleep", "30"]) as program:
        program.terminate()
    os.kill(os.getpid(), signal.SIGTERM)  # the DataLoader worker itself must still survive SIGTERM
    return program.returncode


def loader_with_programs(worker):
    assert [*DataLoader(range(2), num_workers=1, collate_fn=terminate_a_program)] == [-signal.SIGTERM] * 2
    train(worker, lambda model: {"loss": 1.0})


def signal_in_evaluate(worker):
    def evaluate(model):
        if worker.rank == 0:
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(3600)
        return {"loss": 1.0}

    train(worker, evaluate)


def own_pool(worker, context):
    """Use a process pool before training. Leaving the `with` block would hang if its process blocked SIGTERM."""
    with multiprocessing.get_context(context).Pool(1) as pool:
        assert pool.apply(signal.pthread_sigmask, (signal.SIG_BLOCK, ())) == set()
    train(worker, lambda model: {"loss": 1.0})


def cannot_save(worker, fault):
    """Send SIGTERM to worker 1 in its eighth step, and prevent its checkpoint with a disk error, exception or kill."""

    def before_step(step):
        if worker.rank == 1 and step == 7:
            while not Path("run/checkpoints/worker-1/step-000000005.safetensors").exists():
                time.sleep(0.01)
            os.kill(os.getpid(), signal.SIGTERM)
            if fault == "disk":
                for last_step in (8, 9):  # worker 0 may start one more step before it learns of the signal
                    Path(f"run/checkpoints/worker-1/step-{last_step:09}.safetensors/occupied").mkdir(parents=True)
            elif fault == "error":
                raise RuntimeError("no batch")
            else:
                record = Path("run/workers/1/unsaved.json")
                while not (record.exists() and '"first": 6' in record.read_text()):
                    time.sleep(0.01)
                os.kill(os.getpid(), signal.SIGKILL)

    train(worker, lambda model: {"loss": 1.0}, before_step=before_step)


def only_rank_0_can_evaluate(worker):
    def evaluate(model):
        if worker.rank:
            raise RuntimeError("no validation data")
        return {"loss": 1.0}

    def before_step(step):
        time.sleep(0.02)
        if worker.rank == 0 and step > 2:
            os.kill(os.getpid(), signal.SIGTERM)

    train(worker, evaluate, before_step=before_step)
