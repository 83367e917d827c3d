"""The model and the batches of train.py, and a single-process reference implementation of its training."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy

STEPS, BATCH, WIDTH = 12, 4, 256


class Net(nn.Module):
    """A model whose memory is nearly all weights, gradients and Adam state. The convolution is channels-last."""

    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(2, 4, 2).to(memory_format=torch.channels_last)
        self.first = nn.Linear(16, WIDTH)
        self.hidden = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(6))
        self.last = nn.Linear(WIDTH, 3)

    def forward(self, x, skips_layer=False, in_backward=None):
        x = self.first(self.convolution(x).flatten(1))
        if in_backward is not None:  # the hook runs late in the backward pass, when most gradients are ready
            x.register_hook(lambda gradient: in_backward())
        for layer in self.hidden[skips_layer:]:
            x = x + layer(x).tanh()
        return self.last(x)


def new_model(device):
    torch.manual_seed(0)
    return Net().double().to(device)


def new_optimizer(model):
    return torch.optim.AdamW(model.parameters(), 0.001, fused=True)


def loss_of(model, device, step, rank, part=0, rows=BATCH, **options):
    generator = torch.Generator().manual_seed(100 * step + 10 * rank + part)
    x = torch.randn(rows, 2, 3, 3, generator=generator, dtype=torch.float64, device="cpu").to(device, non_blocking=True)
    return cross_entropy(model(x, **options), x[:, 0, 0].argmax(1))


def in_one_process(ranks_of_step, parts=1, skips_layer=lambda step, rank: False):
    """Return the reference weights from one process, which averages the gradients of `ranks_of_step(step)`."""
    model = new_model("cpu")
    optimizer = new_optimizer(model)
    for step in range(STEPS):
        ranks = ranks_of_step(step)
        for parameter in model.parameters():
            parameter.grad = None if ranks else torch.zeros_like(parameter)
        for rank in ranks:
            for part in range(parts):
                loss = loss_of(model, "cpu", step, rank, part, skips_layer=skips_layer(step, rank))
                (loss / len(ranks)).backward()
        optimizer.step()
    return model.state_dict()
