"""A custom training loop with a regularizer and two forward passes, whose blocks can be compiled."""

import json
import os
import signal

import torch
from torch import nn

from gosgd.regularizers import Shade


def siamese(worker, compiled=(), stop_at=None):
    model = nn.Sequential(*(nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.ReLU()) for _ in range(2)))
    for index in compiled:
        model[index] = torch.compile(model[index], backend="eager")
    x = torch.arange(12.0, device=worker.device).reshape(4, 3).sin()
    shade = Shade(model.to(worker.device), example_inputs=x, weight=0.1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    worker.attach([model, shade], optimizer)
    for step in worker.steps():
        if step == stop_at:
            os.kill(os.getpid(), signal.SIGTERM)
        optimizer.zero_grad()
        with torch.compiler.set_stance("force_eager"):  # only the names of the compiled blocks matter here
            left, right = model(x), model(x.square())
        penalty = shade(None)
        ((left - right).square().mean() + penalty).backward()
        optimizer.step()
        with (worker.run_dir / "penalties").open("a") as file:
            print(json.dumps({"penalty": penalty.item()}), file=file)
