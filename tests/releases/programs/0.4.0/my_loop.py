import torch
from torch import nn

import gosgd

model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
centres = torch.randn(4, 20, generator=torch.Generator().manual_seed(0))

with gosgd.attach(model, optimizer, rho="auto") as exchange:
    generator = torch.Generator().manual_seed(exchange.job.rank)  # different samples in each worker
    for _ in range(200):
        y = torch.randint(4, (32,), generator=generator)
        x = centres[y] + torch.randn(32, 20, generator=generator)
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

if exchange.holds_consensus:  # true on one worker, whose model is now the consensus of all
    print(f"consensus of {exchange.job.workers} workers, loss of the last batch {loss.item():.3f}")
