"""An oracle for orthogonalized updates that uses the SVD in float64, and a small job that it can check."""

import os
import signal

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

HIDDEN = ("0.weight", "2.weight", "4.weight")


def orthogonal(update, is_exact=False):
    """Return the rescaled polar factor, by default with the singular values that Muon's five iterations reach."""
    matrix = update.double().flatten(1)
    left, values, right = torch.linalg.svd(matrix, full_matrices=False)
    new = values / values.norm()
    for _ in range(5):
        new = 3.4445 * new - 4.7750 * new**3 + 2.0315 * new**5
    new = torch.ones_like(new) if is_exact else new
    scale = min(values.square().sum() / (new @ values), 2 * values.norm() / new.norm())
    return (left * (scale * new) @ right).view(update.shape)


def step_by_svd(model, step, decay=0.0, names=HIDDEN):
    """Call `step`, and replace the updates of the named weights, except for their decay by the fraction `decay`."""
    decayed = {name: (1 - decay) * model.get_parameter(name).detach().double() for name in names}
    step()
    for name, before in decayed.items():
        weight = model.get_parameter(name).detach()
        weight.copy_(before + orthogonal(weight - before))


def network():
    """Return an MLP whose hidden matrices are tall and square. It does not use the global RNG, which threads share."""
    layers = nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3)
    model, generator = nn.Sequential(*layers), torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.4, generator=generator)
    return model


def samples(seed=0):
    inputs = torch.randn(48, 6, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs[:, :3].argmax(1)


def datasets():
    return TensorDataset(*samples()), TensorDataset(*samples(1))


def backward(model, seed=0, scale=lambda loss: loss):
    weight = next(model.parameters())
    inputs, labels = samples(seed)
    model.zero_grad()
    loss = cross_entropy(model(inputs.to(weight)), labels.to(weight.device))
    scale(loss).backward()
    return loss


def loop(worker, batch_size, stop_at=None):
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.5)
    batches = worker.batches(datasets()[0], batch_size=batch_size, per_process=False)
    model = worker.attach(model, optimizer)
    for step in worker.steps():
        if worker.is_main and step == stop_at:
            os.kill(os.getpid(), signal.SIGTERM)
        inputs, labels = next(batches)
        optimizer.zero_grad()
        cross_entropy(model(inputs), labels).backward()
        optimizer.step()
