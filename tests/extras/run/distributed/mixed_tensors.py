"""Trains a model with tensors of many dtypes and layouts. Each rank saves its local weights and the final consensus."""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.large = nn.Parameter(torch.randn(7, 1_000_003))  # large enough to span several buckets
        self.narrow = nn.Parameter(torch.randn(5, 3).bfloat16().T)
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("mask", torch.full((3, 3), -torch.inf).triu(1) + torch.randn(3, 3))
        self.register_buffer("flags", torch.zeros(2, dtype=torch.bool))

    def forward(self, x):
        self.flags[0] = dist.get_rank() == 0
        self.norm.num_batches_tracked += dist.get_rank()
        return self.norm(x).square().mean() + (self.large.sum() + self.narrow.sum()) * x[0, 0]


dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Mixed())
optimizer = torch.optim.SGD(model.parameters(), 0.1)
rows = torch.randn(18, 3)
for x in DataLoader(rows, 2, sampler=DistributedSampler(rows)):
    optimizer.zero_grad()
    model(x).backward()
    optimizer.step()
    own = {name: one.detach().clone() for name, one in [*model.named_parameters(), *model.named_buffers()]}
torch.save((own, model.state_dict()), f"weights-{dist.get_rank()}.pt")
