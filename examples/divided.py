"""`balanced_sync` in a custom loop: torchrun --standalone --nproc-per-node 2 divided.py"""

import torch
from torch import nn

import gosgd

model = nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 200)


def backward(part):
    inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(part.step))[part.samples]
    loss = nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))
    (loss * part.fraction).backward()


with gosgd.attach(model, optimizer, method="balanced_sync") as exchange:
    exchange.share(scheduler)  # a worker that joins gets its state too
    exchange.start()
    while exchange.steps < 200:
        exchange.compute_gradient(backward, samples=64)
        optimizer.step()
        scheduler.step()
if exchange.holds_consensus:  # true on one worker
    print(f"consensus of {exchange.job.workers} workers: {model.weight.tolist()}")
