"""A training loop whose weights depend on the position of its batches, on its scheduler and on all of its state."""

import signal

import torch
from torch import nn


class GrowingScale:
    def __init__(self):
        self.value = 1.0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def main(worker, stop_at=None):
    data = torch.utils.data.TensorDataset(torch.rand(20, 6), torch.rand(20, 2))
    batches = worker.batches(data, batch_size=4)
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2))
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, worker.total_steps)
    noise, scale = torch.Generator().manual_seed(worker.rank), GrowingScale()
    model = worker.attach(
        model,
        optimizer,
        schedulers=[scheduler],
        state={"noise": noise, "scale": scale},
        evaluate=lambda model: {"loss": nn.functional.mse_loss(model(data.tensors[0]), data.tensors[1])},
    )
    for step in worker.steps():
        if step == stop_at:
            signal.raise_signal(signal.SIGTERM)
        inputs, targets = next(batches)
        scale.value *= 1.05
        loss = scale.value * nn.functional.mse_loss(model(inputs + torch.rand(4, 6, generator=noise)), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        worker.log(loss=loss)
