"""A typical GPU script: pinned memory, mixed precision, gradient clipping, checkpoints and an all-reduced loss.

With the argument `default_device`, it makes the GPU torch's default device.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

local_rank = int(os.environ["LOCAL_RANK"])
torch.cuda.set_device(local_rank)
dist.init_process_group("nccl", device_id=torch.device("cuda", local_rank))
torch.manual_seed(0)
x = torch.randn(512, 20)
data = TensorDataset(x, x[:, :4].argmax(1))
has_default_device = "default_device" in sys.argv
sampler = DistributedSampler(data, shuffle=not has_default_device)  # torch's shuffling fails on a default GPU
loader = DataLoader(data, 16, sampler=sampler, pin_memory=True)
if has_default_device:
    torch.set_default_device("cuda")
model = nn.Sequential(nn.Linear(20, 32), nn.BatchNorm1d(32), nn.GELU(), nn.Linear(32, 4)).cuda()
if not has_default_device:
    model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
model = nn.parallel.DistributedDataParallel(model, [local_rank])
optimizer = torch.optim.AdamW(model.parameters(), 0.02, fused=True)
scaler = torch.amp.GradScaler()

for epoch in range(2):
    sampler.set_epoch(epoch)
    model.train()
    for inputs, targets in loader:
        with torch.autocast("cuda", torch.float16):
            loss = nn.functional.cross_entropy(model(inputs.cuda(non_blocking=True)), targets.cuda(non_blocking=True))
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    with torch.inference_mode():
        loss = nn.functional.cross_entropy(model.eval()(x.cuda()), data.tensors[1].cuda())
        dist.all_reduce(loss, dist.ReduceOp.AVG)
    if dist.get_rank() == 0:
        torch.save(
            {"weights": model.module.state_dict(), "loss": loss.item(), "device": str(loss.device)}, "result-0.pt"
        )
    dist.barrier()
dist.destroy_process_group()
