"""GoSGD between workers that each shard the model over two processes with FSDP2.

torchrun --nproc-per-node=4 examples/sharded.py
"""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint import save
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gosgd

SHARDS = 2  # ranks of a replica
dist.init_process_group()
device = "cuda" if torch.cuda.is_available() else "cpu"
shape = (dist.get_world_size() // SHARDS, SHARDS)
mesh = init_device_mesh(device, shape, mesh_dim_names=("replica", "shard"))

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 4)).to(device)
for layer in model[::2]:
    fully_shard(layer, mesh=mesh["shard"])
fully_shard(model, mesh=mesh["shard"])
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

generator = torch.Generator().manual_seed(dist.get_rank())  # different samples on each rank
with gosgd.attach(model, optimizer, rho="auto") as exchange:
    for _ in range(200):
        inputs = torch.randn(32, 20, generator=generator)
        targets = inputs[:, :4].argmax(1)
        loss = nn.functional.cross_entropy(model(inputs.to(device)), targets.to(device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

if exchange.holds_consensus:  # true on all ranks of one replica; each writes its own part
    save({"model": model.state_dict()}, checkpoint_id="consensus", process_group=mesh["shard"].get_group())
dist.destroy_process_group()
