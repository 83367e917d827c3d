"""A custom training loop whose arguments ("traits") enable features that make a replay after a restart harder.

Rank 0 is killed once, in the step given by `die=STEP` (default 52). With `stop`, rank 1 gets SIGTERM in that step. The
script logs to `numbers-RANK.json`, and the restarted process records each batch load and each forward pass.
"""

import copy
import itertools
import json
import os
import signal
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler

traits = dict(word.partition("=")[::2] for word in sys.argv[1:])
dist.init_process_group()
rank, notes = dist.get_rank(), Path(os.environ["NOTES"])
BATCH, BATCHES, EPOCHS, WIDTH = 20, 20, 3, int(traits.get("width", 8))
is_restarted = (notes / "died").exists() and rank == 0
step, numbers = 0, []


def note(kind):
    if is_restarted:
        with (notes / f"rank-{rank}.jsonl").open("a") as file:
            file.write(json.dumps({"kind": kind, "step": step}) + "\n")


class Data(torch.utils.data.Dataset):
    def __init__(self, kind, batches):
        self.kind, self.x = kind, torch.randn(2 * BATCH * batches, 6, generator=torch.Generator().manual_seed(0))
        self.generator = np.random.default_rng(rank) if "own_generator" in traits else None

    def __len__(self):
        return len(self.x)

    def __getitems__(self, rows):
        note(self.kind)
        noise = self.generator.normal() if self.generator else torch.randn(())
        length = 3 + rows[0] % 4 if "lengths" in traits else 6
        shift = 1 if "departs" in traits and is_restarted else 0
        return [(self.x[row, :length] + 0.1 * noise + shift, self.x[row, :3].argmax()) for row in rows]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(6, WIDTH), nn.BatchNorm1d(WIDTH), nn.Linear(WIDTH, 3)
        self.passes = 0

    def forward(self, x, before=0):
        if "compiled" not in traits:
            note("forward" if self.training else "evaluation")
        self.passes += self.training and "counter" in traits
        hidden = self.norm(self.first(nn.functional.pad(x, (0, 6 - x.shape[1])))) + before / 2
        self.penalty = hidden.square().mean() / (10 + self.passes)
        return self.last(nn.functional.dropout(hidden.tanh(), 0.2, self.training)), hidden


class Wrapper(nn.Linear):
    """A module with its own weights that calls a DDP model which is not one of its submodules."""

    def __init__(self, ddp):
        super().__init__(1, 1)
        self.forward = ddp.__call__


def fail_once(moment):
    is_due = (step, moment) == (int(traits.get("die", 52)), traits.get("in", "pass"))
    mark = notes / ("died" if rank == 0 else "stopped")
    if (
        is_due
        and (rank == 0 or "stop" in traits)
        and not mark.exists()
        and os.environ["TORCHELASTIC_RUN_ID"] == "gosgd"
    ):
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL if rank == 0 else signal.SIGTERM)


def log(value):
    numbers.append(float(value))
    if "wandb" in traits and rank == 0:
        wandb.log({"value": value, "number": len(numbers)})
    if "mlflow" in traits and rank == 0:
        mlflow.log_metric("value", value, step=len(numbers))
        mlflow.log_metrics({"in a batch": value}, step=len(numbers))


if "wandb" in traits and rank == 0:
    import wandb

    wandb.init(mode="offline", project="test")
if "mlflow" in traits and rank == 0:
    import mlflow

    mlflow.start_run()
    mlflow.log_params({"process": os.getpid()})
torch.manual_seed(rank)
net, encoder = Net(), nn.Linear(6, 6).requires_grad_(False)
model = nn.parallel.DistributedDataParallel(net, **({"broadcast_buffers": False} if "own_buffers" in traits else {}))
criterion = nn.CrossEntropyLoss()
if "compiled" in traits:
    model, criterion = torch.compile(model, backend="aot_eager"), torch.compile(cross_entropy, backend="aot_eager")
if "wrapped" in traits:
    model = Wrapper(model)
average = copy.deepcopy(net).eval() if "teacher" in traits or ("lone_average" in traits and rank == 0) else None
rate = torch.tensor(0.01)
optimizer = torch.optim.Adam(net.parameters(), rate if "tensor_rate" in traits else 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
training = Data("batch", BATCHES)
sampler = DistributedSampler(training)
loader = DataLoader(training, BATCH, sampler=sampler)
cycled, hidden, best = itertools.cycle(loader), 0, None

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    predictions, penalties, elements = [], torch.zeros(()), 0
    for x, y in itertools.islice(cycled, BATCHES) if "cycle" in traits else loader:
        elements += x.numel()
        x = encoder(x) if "encoder" in traits else x
        with torch.no_grad():
            taught = average(x)[0] if "teacher" in traits else None
        logits, last_hidden = model(x, hidden)
        hidden = last_hidden.detach() if "hidden" in traits else 0
        logits /= 1.5
        loss = criterion(logits, y) + net.penalty + (0 if taught is None else (logits - taught).square().mean())
        penalties += net.penalty.detach()
        if "gradient" in traits and step % 8 == 7:
            log(torch.autograd.grad(loss, net.last.weight, retain_graph=True)[0].norm())
        fail_once("pass")
        optimizer.zero_grad(set_to_none=False)
        loss.backward()
        net.last.bias.grad.clamp_(-0.05, 0.05)
        optimizer.step()
        scheduler.step()
        for mean, weight in zip(average.parameters(), net.parameters(), strict=True) if average else ():
            mean.data.lerp_(weight.data, 0.1)
        fail_once("update")
        if "early_swap" in traits and step % 20 == 5:  # in the middle of an epoch, and before `eval()`
            trained = [weight.data for weight in net.parameters()]
            for weight in net.parameters():
                weight.data = weight.data + 1
            net.eval()
            fail_once("swap")
            dist.barrier()
            net.train()
            for weight, values in zip(net.parameters(), trained, strict=True):
                weight.data = values
        elements += len(y[logits.argmax(1) == y])
        predictions.append(last_hidden.detach())
        log(loss.item())
        if "inverse" in traits:
            log(torch.linalg.inv(x.T @ x).trace().item())
        step += 1
    log(penalties.item())
    log(elements)
    if "predictions" in traits:
        log(torch.cat(predictions).std().item())
    net.eval()
    if "swap" in traits:  # swap in other weights, as a script does to evaluate an EMA
        trained, net.first.bias.data = net.first.bias.data, net.first.bias.data + 1
        fail_once("evaluation")
        dist.barrier()
        net.first.bias.data = trained
    if "shift" in traits:  # change the weights in place without keeping a copy, as a schedule-free optimizer does
        with torch.no_grad():
            net.first.bias.add_(1)
            fail_once("evaluation")
            dist.barrier()
            net.first.bias.sub_(1)
    with torch.no_grad():
        outputs = torch.cat([net(x)[1] for x, _ in DataLoader(Data("held-out batch", 3), BATCH)])
        log(outputs.repeat(int(traits.get("repeat", 1)), 1).numpy().std())
    net.train()
    best = copy.deepcopy(net.state_dict()) if epoch == 0 and "best" in traits else best

result = {"weights": net.state_dict(), "best": best, "rate": float(scheduler.get_last_lr()[0])}
result["has_own_rate"] = optimizer.param_groups[0]["lr"] is rate
if "traced" in traits and hasattr(torch.jit, "trace"):  # torch 2.16 has no TorchScript
    result["traced"] = torch.jit.trace(net.first, x)(x).detach()
if "compiled" in traits:
    result["graphs"] = torch._dynamo.utils.counters["stats"]["unique_graphs"]
torch.save(result, f"result-{rank}.pt")
Path(f"numbers-{rank}.json").write_text(json.dumps(numbers))
if "wandb" in traits and rank == 0:
    wandb.finish()
