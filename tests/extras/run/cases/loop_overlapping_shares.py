"""Each rank samples with replacement, so the ranks' samples overlap and do not cover the data set."""

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, WeightedRandomSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
generator = torch.Generator().manual_seed(dist.get_rank())
weights = [1 + row % 2 for row in range(len(TRAIN))]
loader = DataLoader(TRAIN, BATCH, sampler=WeightedRandomSampler(weights, len(TRAIN) // 2, generator=generator))

for epoch in range(EPOCHS):
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()

notes.metric("model.pt", evaluate(model))
notes.end(model, optimizer)
if is_main():
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
