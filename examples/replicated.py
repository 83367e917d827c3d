"""GoSGD between workers that each consist of two DDP processes.

torchrun --nproc-per-node=4 examples/replicated.py
"""

import torch
import torch.distributed as dist
from torch import nn

import gosgd

dist.init_process_group()
group, _ = dist.new_subgroups(2)  # ranks 0 and 1 are one worker, ranks 2 and 3 another
device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", dist.get_node_local_rank())
    torch.cuda.set_device(device)

model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 4)).to(device)
ddp = nn.parallel.DistributedDataParallel(model, process_group=group)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

generator = torch.Generator().manual_seed(dist.get_rank())  # different samples on each rank
with gosgd.attach(model, optimizer, process_group=group, rho="auto") as exchange:
    for _ in range(200):
        inputs = torch.randn(32, 20, generator=generator).to(device)
        loss = nn.functional.cross_entropy(ddp(inputs), inputs[:, :4].argmax(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

if exchange.holds_consensus and group.rank() == 0:  # all ranks of one worker hold the consensus
    torch.save(model.state_dict(), "consensus.pt")
dist.destroy_process_group()
