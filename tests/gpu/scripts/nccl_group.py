"""Checks the behaviour of torch's NCCL process group that gosgd relies on. Run it with torchrun on three GPUs."""

import os

import pytest
import torch
import torch.distributed as dist

rank = int(os.environ["RANK"])
gpu = torch.device("cuda", rank)
torch.cuda.set_device(gpu)
os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
dist.init_process_group("nccl")
world = dist.group.WORLD
assert world.bound_device_id == gpu

# A subgroup is split from the default group, and all ranks take part in that.
pair = dist.new_group([1, 2])
if rank:
    total = torch.tensor([float(rank)], device=gpu)
    dist.all_reduce(total, group=pair)
    assert total.item() == 3
halves = dist.split_group(split_ranks=[[0], [1, 2]])
assert halves.size() == (2 if rank else 1)

# A batch is a single operation, so the order of its sends and receives does not matter.
sent, received = torch.full((2,), rank, device=gpu), torch.empty(2, dtype=torch.int64, device=gpu)
ring = [dist.P2POp(dist.isend, sent, (rank + 1) % 3), dist.P2POp(dist.irecv, received, (rank - 1) % 3)]
[work] = dist.batch_isend_irecv(ring)
work.wait()
assert received.tolist() == [(rank - 1) % 3] * 2

with pytest.raises(ValueError, match="contiguous"):
    dist.all_reduce(torch.ones(2, 3, device=gpu).T)
with pytest.raises(RuntimeError, match="Expected tensor on"):
    dist.all_reduce(torch.ones(1, device=torch.device("cuda", (rank + 1) % 3)))

# An abort also fails an operation that has finished, unless somebody has seen it finish.
backend = world._get_backend(gpu)
seen, unseen = backend.allreduce([sent]), backend.allreduce([received])
seen.wait()
backend.abort()
seen.wait()
with pytest.raises(dist.DistBackendError, match="NCCL operation failed"):
    unseen.wait()
with pytest.raises(RuntimeError, match="aborted after a previous error"):
    backend.allreduce([sent])
print("checked")
