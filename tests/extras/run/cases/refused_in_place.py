"""Shards the model across the ranks with FSDP2 (`fully_shard`)."""

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = fully_shard(Net(), mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
dist.destroy_process_group()
