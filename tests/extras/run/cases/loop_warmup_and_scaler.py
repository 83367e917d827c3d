"""SequentialLR with a warmup, two parameter groups, a GradScaler and gradient clipping."""

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate, is_main
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, SequentialLR
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
head = model.module.head
optimizer = torch.optim.AdamW([{"params": [head.weight]}, {"params": [head.bias], "lr": 0.03}], lr=0.1)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)
warmup = LinearLR(optimizer, start_factor=0.1, total_iters=10)
decay = CosineAnnealingLR(optimizer, EPOCHS * len(loader) - 10, eta_min=0.001)
scheduler = SequentialLR(optimizer, [warmup, decay], milestones=[10])
scaler = torch.amp.GradScaler("cpu")

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        optimizer.zero_grad()
        scaler.scale(cross_entropy(model(x), y)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()

notes.same("scale", scaler.get_scale())
notes.metric("model.pt", evaluate(model))
notes.end(model, optimizer)
if is_main():
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
