"""Unusual but valid uses of DDP. The argument selects one, and each rank writes its findings to `results-RANK.json`."""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

kind = sys.argv[1]
dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(512, 8)
net = nn.Sequential(*(nn.Linear(8, 8) for _ in range(2)))
address = net[0].weight.detach().numpy() if kind == "captured" else None  # a fixed address, as in a CUDA graph
model = DistributedDataParallel(net)
found = {"in buckets": model._get_ddp_logging_data()["total_parameter_size_bytes"] // 4, "hook calls": 0}
if kind == "regions":
    from accelerate.utils import compile_regions

    model = compile_regions(model, backend="eager")
if kind == "hook":

    def counting_hook(group, bucket):
        found["hook calls"] += 1
        return allreduce_hook(group, bucket)

    model.register_comm_hook(None, counting_hook)
optimizer = torch.optim.SGD(net.parameters(), 0.3)
step = torch.compile(optimizer.step, backend="eager") if kind == "compiled step" else optimizer.step
for batch in DataLoader(x, 8, sampler=DistributedSampler(x)):
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    step()
found["weights"] = net[0].weight.tolist()
if address is not None:
    found["at address"] = address.tolist()
if kind == "compiled step":
    traced = torch._dynamo.convert_frame.input_codes.seen
    found["traced"] = sorted({code.co_filename for reference in traced if (code := reference())})
Path(f"results-{dist.get_rank()}.json").write_text(json.dumps(found))
dist.destroy_process_group()
