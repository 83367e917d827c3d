"""Calls collectives of every kind before, between and after the epochs, in the default group and in new groups."""

from pathlib import Path

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler


def communicate(when, number):
    """Run the collectives and record their results. `number` varies the inputs, so that stale results are detected."""
    rank, ranks = dist.get_rank(), dist.get_world_size()

    def mine():
        return torch.tensor([rank + 1.0, number - 3.0 * rank])

    def empty():
        return [torch.zeros(2) for _ in range(ranks)]

    def record(name, *tensors):
        notes.same(f"{name} {when}", [tensor.tolist() for tensor in tensors])

    for operation in ("SUM", "PRODUCT", "MIN", "MAX"):
        dist.all_reduce(value := mine(), getattr(dist.ReduceOp, operation))
        record(f"all_reduce {operation}", value)
    dist.all_reduce(value := mine().long(), async_op=True).wait()
    record("asynchronous all_reduce", value)
    dist.all_gather(values := empty(), mine())
    record("all_gather", *values)
    dist.all_gather_into_tensor(value := torch.zeros(2 * ranks), mine())
    record("all_gather_into_tensor", value)
    for name, group in groups.items():
        dist.all_reduce(value := mine(), group=group)
        record(f"all_reduce in {name}", value)

    own = {"rank": rank, "text": when * (rank + 1)}
    dist.all_gather_object(objects := [None] * ranks, own)
    notes.same(f"all_gather_object {when}", objects)

    for root in range(ranks):
        is_root = rank == root
        dist.broadcast(value := mine(), root)
        record(f"broadcast from {root}", value)
        dist.scatter(value := torch.zeros(2), [mine() + part for part in range(ranks)] if is_root else None, root)
        record(f"scatter from {root}", value)
        dist.gather(mine(), values := empty() if is_root else None, root)
        dist.reduce(value := mine(), root)
        if is_root:
            record("gather", *values)
            record("reduce", value)
        dist.broadcast_object_list(objects := [own], root)
        notes.same(f"broadcast_object_list from {root} {when}", objects)
        dist.scatter_object_list(objects := [None], [[own, part] for part in range(ranks)], root)
        notes.same(f"scatter_object_list from {root} {when}", objects)
        dist.gather_object(own, objects := [None] * ranks if is_root else None, root)
        notes.same(f"gather_object to {root} {when}", objects)

    Path(f"arrived-{number}-{rank}").touch()
    dist.barrier()
    notes.same(f"ranks at the barrier {when}", len(list(Path().glob(f"arrived-{number}-*"))))


dist.init_process_group("gloo")
torch.manual_seed(0)
notes.same("ranks", [dist.get_rank(), dist.get_world_size(), dist.get_backend()])
alone = [dist.new_group([rank]) for rank in range(dist.get_world_size())]
groups = {"a group of all": dist.new_group(), "a group of one": alone[dist.get_rank()]}
communicate("before the model", 10)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)
communicate("before training", 11)

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    communicate(f"after epoch {epoch}", epoch)

groups["a late group"] = dist.new_group()
communicate("after training", 12)
notes.metric("model.pt", evaluate(model))
notes.end(model, optimizer)
if is_main():
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
