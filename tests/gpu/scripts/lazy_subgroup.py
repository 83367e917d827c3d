"""A script without DDP. Its ranks 1 and 2 communicate in an NCCL group that connects at its first operation."""

import os

import torch
import torch.distributed as dist

gpu = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(gpu)
dist.init_process_group("nccl")
options = dist.ProcessGroupNCCL.Options()
options.lazy_init = True
pair = dist.new_group([1, 2], pg_options=options)
weight = torch.nn.Parameter(torch.zeros(1, device=gpu))
optimizer = torch.optim.SGD([weight], lr=1)
for _ in range(4):
    weight.grad = torch.full_like(weight, dist.get_rank())
    if dist.get_rank():
        dist.all_reduce(weight.grad, group=pair)
    optimizer.step()
    dist.barrier()
torch.save(weight.item(), f"result-{dist.get_rank()}.pt")
