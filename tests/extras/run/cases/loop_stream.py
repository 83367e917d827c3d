"""An IterableDataset without a length, which shards itself using the rank and world size from torch.distributed."""

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, IterableDataset


class Stream(IterableDataset):
    def __iter__(self):
        for index in range(dist.get_rank(), len(TRAIN), dist.get_world_size()):
            yield TRAIN[index]


dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
loader = DataLoader(Stream(), BATCH)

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
