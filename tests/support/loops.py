"""Custom training loops, as users would write them. The arguments `kind` and `mistake` select a variant."""

import argparse
import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy, softplus
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import TensorDataset

from gosgd.regularizers import MutualInformation, Reve, Shade


def samples(count, seed, dtype=torch.float32):
    inputs = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed), dtype=dtype, device="cpu")
    return inputs, inputs[:, :3].argmax(1)


def datasets():
    return TensorDataset(*samples(48, 0)), TensorDataset(*samples(32, 1))


def network():
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.2), nn.Linear(8, 3))


def decay(step, total_steps):
    return 1 - step / total_steps


def held_out_loss(model):
    assert not model.training and not torch.is_grad_enabled()
    weight = next(model.parameters())
    inputs, labels = (tensor.to(weight.device) for tensor in samples(32, 1, weight.dtype))
    return {"loss": cross_entropy(model(inputs), labels)}


def signal_once(worker, step, at, number=signal.SIGTERM):
    if "GOSGD_SHARD" in os.environ:  # only the first process of a sharded worker handles shutdown signals
        return
    if worker.rank == 1 and at is not None and step >= at and not Path("signalled").exists():
        Path("signalled").touch()
        os.kill(os.getpid(), number)


def imitation(worker, lr=0.1, partition=None, stop_at=None, kill_at=None, held_out="test"):
    """A custom training loop that does the same as the built-in trainer with the `BUILT_IN` configuration."""
    model = network().to(worker.device)
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.9)
    batches = worker.batches(datasets()[0], batch_size=8, partition=partition, per_process=False)
    scheduler = LambdaLR(optimizer, lambda step: decay(step, worker.total_steps))
    model = worker.attach(model, optimizer, schedulers=[scheduler], evaluate=held_out_loss)
    for step in worker.steps():
        signal_once(worker, step, stop_at)
        signal_once(worker, step, kill_at, signal.SIGKILL)
        time.sleep(0.1 * Path("slowly").exists())
        optimizer.zero_grad()
        for weight in worker.micro_batches():
            inputs, labels = next(batches)
            loss = cross_entropy(model(inputs), labels)
            (weight * loss).backward()
            worker.log(loss=loss)
        optimizer.step()
    print(f"worker {worker.rank} has finished")


BUILT_IN = {
    "data": {"name": "loops:datasets", "batch_size": 8},
    "model": {"name": "loops:network"},
    "optimizer": {"name": "torch.optim:SGD", "lr": 0.1, "momentum": 0.9, "schedule": {"name": "loops:decay"}},
}


def fixed_mlp(outputs):
    """Return an MLP whose weights do not depend on the global RNG, which the threads of the reference run share."""
    model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, outputs)).double()
    generator = torch.Generator().manual_seed(outputs)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.5, generator=generator)
    return model


class Sam(torch.optim.Optimizer):
    """Sharpness-aware minimization. Like common implementations, it rebinds `.data` and omits `base` from its state."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.base = torch.optim.SGD(self.param_groups, 0.1, momentum=0.9)

    def ascend(self):
        self.before = {parameter: parameter.data.clone() for parameter in self.param_groups[0]["params"]}
        for parameter in self.before:
            parameter.data.add_(parameter.grad, alpha=0.05)
        self.zero_grad()

    def descend(self):
        for parameter, value in self.before.items():
            parameter.data = value
        self.base.step()

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.base.param_groups = self.param_groups


def gan(worker, stop_at=None):
    models = [fixed_mlp(6).to(worker.device), fixed_mlp(1).to(worker.device)]
    for_generator, for_critic = (torch.optim.Adam(model.parameters(), 0.01) for model in models)
    generator, critic = worker.attach(models, [for_generator, for_critic])
    for step in worker.steps():
        signal_once(worker, step, stop_at)
        real, noise = samples(16, 100 * worker.rank + step, torch.float64)[0].to(worker.device).chunk(2)
        fake = generator(noise)
        for _ in range(2):
            for_critic.zero_grad()
            (softplus(-critic(real)) + softplus(critic(fake.detach()))).mean().backward()
            for_critic.step()
        for_generator.zero_grad()
        softplus(-critic(fake)).mean().backward()
        for_generator.step()


def named(worker, names):
    """Train the first module. The others are constant, and have their position as their bias."""
    modules = {name: nn.Linear(6, 3).to(worker.device) for name in names}
    for position, module in enumerate(modules.values()):
        nn.init.constant_(module.bias, position)
    optimizer = torch.optim.SGD(modules[names[0]].parameters(), 0.1)
    model = worker.attach(modules, optimizer)[names[0]]
    for _ in worker.steps():
        optimizer.zero_grad()
        model(torch.randn(8, 6, device=worker.device)).square().mean().backward()
        optimizer.step()


def classifier(worker, kind, stop_at=None):
    model = fixed_mlp(3).to(worker.device)
    example = samples(8, 0, torch.float64)[0].to(worker.device)
    classes = {"shade": [Shade], "learned": [Reve, MutualInformation]}.get(kind, [])
    regularizers = [make(model, example_inputs=example, weight=0.1) for make in classes]
    parameters = list(nn.ModuleList([model, *regularizers]).parameters())
    optimizer = Sam(parameters) if kind == "sam" else torch.optim.SGD(parameters, 0.1, momentum=0.9)
    scheduler = LambdaLR(optimizer, lambda step: np.cos(step / 20))
    scaler = torch.amp.GradScaler(worker.device.type, growth_interval=3, enabled=kind == "scaler")
    model, *regularizers = worker.attach([model, *regularizers], optimizer, schedulers=[scheduler], state={"s": scaler})
    for step in worker.steps():
        signal_once(worker, step, stop_at)
        inputs, labels = (tensor.to(worker.device) for tensor in samples(9, 100 * worker.rank + step, torch.float64))
        optimizer.zero_grad()
        if kind == "sam":
            cross_entropy(model(inputs), labels).backward()
            optimizer.ascend()
            cross_entropy(model(inputs), labels).backward()
            optimizer.descend()
        elif kind == "accumulation":
            for index in range(3):
                with worker.no_sync() if index < 2 else nullcontext():
                    cross_entropy(model(inputs[index::3]), labels[index::3]).backward()
            nn.utils.clip_grad_norm_(parameters, 0.5)
            optimizer.step()
        else:
            loss = cross_entropy(model(inputs), labels) + sum(regularizer(labels) for regularizer in regularizers)
            overflows = kind == "scaler" and (worker.rank, step) == (1, 2)
            scaler.scale(loss * (torch.inf if overflows else scaler.get_scale() ** 0.01)).backward()
            scaler.step(optimizer)
            scaler.update()


def faulty(worker, mistake):
    bare, other = nn.Linear(6, 3).to(worker.device), nn.Linear(6, 3)
    if mistake == "bfloat16":
        bare.bfloat16()
    if mistake in ("unused", "unfrozen"):
        bare.extra = nn.Parameter(torch.ones(1), requires_grad=mistake == "unused")
    optimizer = torch.optim.SGD(bare.parameters(), 0.1 + (mistake == "local_rate") * worker.rank)
    second = torch.optim.SGD((other if mistake == "second_model" else bare).parameters())
    scheduler = LambdaLR(optimizer, lambda step: 1)
    evaluate = {"scalar": lambda model: 1.0, "collective_in_evaluate": lambda model: dist.barrier()}.get(mistake)
    if mistake in ("local_ema", "local_teacher"):
        evaluate = lambda model: {"output": other(torch.ones(6)).sum()}  # noqa: E731
    if mistake == "argparse":
        argparse.ArgumentParser().parse_args(["--unknown"])
    if mistake == "no_steps":
        return
    if mistake == "own_group":
        dist.init_process_group("gloo")
    if mistake != "no_attach":
        schedulers = [] if mistake == "own_scheduler" else [scheduler]
        model = worker.attach(
            bare,
            optimizer,
            schedulers=schedulers,
            evaluate=evaluate,
            state={"ema": other} if mistake in ("local_ema", "local_teacher") else None,
        )
    for step in worker.steps():
        alone = worker.rank == 1 and step >= 2
        if mistake == "break" and alone:
            break
        if mistake == "continue" and alone:
            continue
        if mistake == "collective_on_all" or (mistake == "collective" and alone):
            # A straggler must not be reported as a deadlock.
            time.sleep(3.5 * (mistake == "collective_on_all" and alone and step == 2))
            dist.all_reduce(torch.ones(1, device=worker.device))
        if mistake == "exception":
            int("my own bug")
        inputs = samples(8, step)[0] if mistake == "same_data" else torch.randn(8, 6, device=worker.device)
        optimizer.zero_grad()
        with worker.no_sync() if mistake == "never_syncs" else nullcontext():
            outputs = (bare if mistake == "bypass" else model)(inputs)
            (outputs * bare.extra.requires_grad_() if mistake == "unfrozen" else outputs).square().mean().backward()
        optimizer.step()
        if mistake in ("second_optimizer", "second_model"):
            second.step()
        if mistake == "local_ema":
            other.weight.data.lerp_(bare.weight.data, 0.1)
        if mistake == "scheduler":
            scheduler.step()
        if mistake == "vector":
            worker.log(loss=outputs)
    if mistake == "exception_at_end":
        int("my own bug")
