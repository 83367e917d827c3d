"""An ordinary DDP script, for torchrun or `gosgd run --workers 2 my_script.py`."""

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(4000, 20, generator=torch.Generator().manual_seed(0))
y = x[:, :4].argmax(1)
data = TensorDataset(x[:3200], y[:3200])
loader = DataLoader(data, batch_size=32, sampler=DistributedSampler(data))
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 4)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3 * len(loader))

for epoch in range(3):
    loader.sampler.set_epoch(epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: accuracy {(model.module(x[3200:]).argmax(1) == y[3200:]).float().mean():.3f}")
        torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
