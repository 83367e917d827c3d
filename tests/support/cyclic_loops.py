"""Correct loops whose learning rate or data return to their first values, as those of a forgetful loop would."""

import copy
import math
import os
import signal
import time

import torch
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

CYCLE = 8
RATES = {
    "warm_restarts": lambda step, total: (1 + math.cos(math.pi * (step % CYCLE) / CYCLE)) / 2,
    "growing_cycles": lambda step, total: 1 - (math.log2(step / CYCLE + 1) % 1),
    "triangle": lambda step, total: 0.1 + min(step % CYCLE, -step % CYCLE) / CYCLE,
    "sawtooth": lambda step, total: (step % CYCLE) / CYCLE,
    "stages": lambda step, total: (1.0, 0.5, 1.0, 0.1)[min(3, 2 * step // CYCLE)],
    "stages_of_total_steps": lambda step, total: 1.0 if step < 0.75 * total else 0.1,
    "warm_up_and_decay": lambda step, total: max(0.0, min(step, CYCLE - step)) / CYCLE + 0.1,
    "second_warm_up": lambda step, total: min(1.0, (1 + (step if step < CYCLE else step - CYCLE)) / 4),
}
BATCHES = {
    "data_in_order": lambda step: step % CYCLE,
    "data_back_and_forth": lambda step: min(step % CYCLE, -step % CYCLE),
    "curriculum": lambda step: step if step < CYCLE else step - CYCLE,
}
SCHEDULERS = {
    "early_drop": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [1], 1e-3),
    "two_early_drops": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [1, 2], 1e-3),
    "short_cosine_cycles": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 3),
    "scheduler_restarts": lambda optimizer: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, CYCLE),
}
KINDS = [*RATES, *BATCHES, *SCHEDULERS, "rate_and_data", "saved_counter", "ema", "ema_every_few_steps", "ema_by_hand"]


def main(worker, kind):
    model, counter = torch.nn.Linear(4, 1), {"steps": 0}
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)
    ema = (
        copy.deepcopy(model) if kind == "ema_by_hand" else AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5))
    )
    schedulers = [SCHEDULERS[kind](optimizer)] if kind in SCHEDULERS else []
    worker.attach(
        [model, ema] if "ema" in kind else model, optimizer, schedulers=schedulers, state={"counter": counter}
    )
    rate = RATES.get("warm_restarts" if kind in ("rate_and_data", "saved_counter") else kind)
    batch = BATCHES.get("data_in_order" if kind == "rate_and_data" else kind, lambda step: step)
    for step in worker.steps():
        if rate is not None:
            position = counter["steps"] if kind == "saved_counter" else step
            optimizer.param_groups[0]["lr"] = 0.05 * rate(position, worker.total_steps)
        counter["steps"] += 1
        inputs = torch.randn(4, 4, generator=torch.Generator().manual_seed(batch(step) + 1000 * worker.rank))
        optimizer.zero_grad()
        (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        if kind == "ema" or (kind == "ema_every_few_steps" and step % 4 == 3):
            ema.update_parameters(model)
        elif kind == "ema_by_hand" and step % 5 == 4:
            for average, weight in zip(ema.parameters(), model.parameters(), strict=True):
                average.data.lerp_(weight.data, 0.5)
        if step == CYCLE - 1 and worker.run_dir.name == "run" and worker.rank == 0:
            os.kill(os.getpid(), signal.SIGTERM)


def with_unexchanged_average(worker, kind):
    """Follow the weights in a frozen parameter, or in a buffer whose dtype is not theirs."""
    model = torch.nn.Linear(4, 1)
    if kind == "frozen":
        model.average = torch.nn.Parameter(torch.zeros(1, 4), requires_grad=False)
    else:
        model.register_buffer("average", torch.zeros(1, 4, dtype=torch.float64))
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    worker.attach(model, optimizer)
    for _ in worker.steps():
        optimizer.zero_grad()
        model(torch.randn(4, 4)).square().mean().backward()
        optimizer.step()
        model.average.data.add_(model.weight.data)


def with_own_counter(worker, is_saved):
    """Each worker stops after its first cycle, which is 100 steps long, so that the first resume begins a new one."""
    model, counter = torch.nn.Linear(4, 1), {"steps": 0}
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    worker.attach(model, optimizer, state={"counter": counter} if is_saved else None)
    for step in worker.steps():
        optimizer.param_groups[0]["lr"] = 0.05 / (1 + counter["steps"] % 100)
        counter["steps"] += 1
        optimizer.zero_grad()
        model(torch.randn(4, 4)).square().mean().backward()
        optimizer.step()
        time.sleep(0.005)
        if step == 99:
            os.kill(os.getpid(), signal.SIGTERM)
