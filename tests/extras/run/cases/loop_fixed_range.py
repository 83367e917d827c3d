"""A fixed number of steps on random batches. Only rank 0 evaluates and saves, while the other ranks continue."""

import math

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, TRAIN, Net, evaluate_alone, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR

STEPS, INTERVAL = 80, 20

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
scheduler = LambdaLR(optimizer, lambda step: 1 - 0.9 * step / STEPS)
generator = torch.Generator().manual_seed(dist.get_rank())

best = math.inf
for step in range(STEPS):
    rows, x, y = TRAIN[torch.randint(len(TRAIN), (BATCH,), generator=generator)]
    notes.batch(step // INTERVAL, rows, optimizer)
    optimizer.zero_grad()
    cross_entropy(model(x), y).backward()
    optimizer.step()
    scheduler.step()
    if (step + 1) % INTERVAL == 0 and is_main():
        loss = evaluate_alone(model.module)
        torch.save(model.module.state_dict(), f"step-{step + 1}.pt")
        notes.metric(f"step-{step + 1}.pt", loss)
        if loss < best:
            best = loss
            torch.save(model.module.state_dict(), "best.pt")

notes.end(model, optimizer)
if is_main():
    notes.metric("best.pt", best)
    notes.metric("model.pt", evaluate_alone(model.module))
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
