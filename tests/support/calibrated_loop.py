"""A loop for `gosgd calibrate`, which records in its working directory what it has done."""

import os
import signal
import time
from pathlib import Path

import torch
from torch import nn


def main(worker, sleep_s=0.0, ema=False, signal_name=None):
    """Worker r sleeps for r times `sleep_s` in each step. Worker 1 sends itself the signal in its third step."""
    samples = torch.utils.data.TensorDataset(torch.randn(64, 32, generator=torch.Generator().manual_seed(0)))
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32), nn.Linear(32, 1)).to(worker.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    modules = [model, torch.optim.swa_utils.AveragedModel(model)] if ema else [model]
    model = worker.attach(modules, optimizer, evaluate=lambda _: Path("evaluated").touch())[0]
    batches = worker.batches(torch.utils.data.DataLoader(samples, 8), per_process=True)
    for step in worker.steps():
        if signal_name and (worker.rank, step) == (1, 2):
            os.kill(os.getpid(), signal.Signals[signal_name])
        time.sleep(worker.rank * sleep_s)
        optimizer.zero_grad()
        model(next(batches)[0]).square().mean().backward()
        optimizer.step()
    Path("finished").touch()
