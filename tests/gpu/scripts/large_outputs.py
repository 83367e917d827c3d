"""A DDP script whose logits dominate its memory. It uses dropout, a DataLoader worker and a learning rate on the GPU.

With the argument `faults`, rank 1 is killed once, and later all ranks get SIGTERM once. A numeric argument limits the
GPU memory to that many bytes.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl")
rank = dist.get_rank()
for limit in filter(str.isdecimal, sys.argv):
    torch.cuda.set_per_process_memory_fraction(int(limit) / torch.cuda.mem_get_info()[1])


def signal_once(name, number):
    if "faults" in sys.argv and not Path(f"{name}-{rank}").exists():
        Path(f"{name}-{rank}").touch()
        os.kill(os.getpid(), number)


torch.manual_seed(rank)
data = TensorDataset(torch.randint(1024, (2 * 8 * 24, 32)))
loader = DataLoader(
    data, 8, sampler=DistributedSampler(data), num_workers=1, multiprocessing_context="fork", pin_memory=True
)
net = nn.Sequential(nn.Embedding(1024, 8), nn.Dropout(0.3), nn.Linear(8, 1024)).to(device)
model = nn.parallel.DistributedDataParallel(net, [device])
optimizer = torch.optim.AdamW(net.parameters(), torch.tensor(0.01, device=device), fused=True)
total = torch.zeros((), device=device)
for step, (tokens,) in enumerate(loader):
    tokens = tokens.to(device, non_blocking=True)
    loss = nn.functional.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten())
    if (rank, step) == (1, 18):
        signal_once("killed", signal.SIGKILL)
    if step == 21:
        signal_once("stopped", signal.SIGTERM)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    total += loss.detach()

result = {"weights": net.state_dict(), "total": total, "device_of_rate": optimizer.param_groups[0]["lr"].device.index}
torch.save({"state": result, "peak": torch.cuda.max_memory_reserved()}, f"result-{rank}.pt")
