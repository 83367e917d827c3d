"""A training loop with two modules, two optimizers, a scheduler and a 16-bit parameter."""

import torch
from torch import nn


def modules():
    return [nn.Linear(16, 8), nn.ParameterList([torch.ones(64, dtype=torch.bfloat16)])]


def main(worker):
    models = modules()
    optimizers = [torch.optim.Adam(models[0].parameters(), 0.01), torch.optim.SGD(models[1].parameters(), 0.125)]
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers[0], 5)
    batches = worker.batches(torch.utils.data.TensorDataset(torch.rand(40, 16), torch.rand(40, 8)), batch_size=4)
    linear, scales = worker.attach(
        models, optimizers, schedulers=[scheduler], evaluate=lambda models: {"norm": models[0].weight.norm()}
    )
    for _ in worker.steps():
        inputs, targets = next(batches)
        loss = (linear(inputs) - targets).square().mean() + (scales[0] * torch.rand(64)).sum()
        loss.backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        worker.log(loss=loss)
