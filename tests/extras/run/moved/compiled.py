"""Applies `torch.compile` inside or outside DDP. Saves the weights, and how many samples the compiled graphs saw."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch._dynamo.backends.debugging import aot_eager
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.set_default_dtype(torch.float64)
rows, graphs = [], []


class Net(nn.Sequential):
    def forward(self, x, y):
        logits = super().forward(x)
        return logits, nn.functional.cross_entropy(logits, y)


def backend(graph, examples):
    graphs.append(compiled := aot_eager(graph, examples))

    def run(*inputs):
        rows.extend(len(one) for one in inputs if isinstance(one, torch.Tensor) and one.shape[1:] == (7,))
        return compiled(*inputs)

    return run


torch.manual_seed(0)
net = Net(nn.Linear(7, 12), nn.Tanh(), nn.Linear(12, 4096))
if sys.argv[1] == "inside":
    model = DistributedDataParallel(torch.compile(net, backend=backend))
else:
    model = torch.compile(DistributedDataParallel(net), backend=backend)
criterion = torch.compile(lambda logits: logits.square().mean(), backend="aot_eager")
optimizer = torch.optim.SGD(net.parameters(), 0.1)
torch.manual_seed(dist.get_rank())
for step in range(10):
    rows.clear()
    x = torch.randn(16, 7)
    logits, loss = model(x, x.argmax(1))
    optimizer.zero_grad()
    (loss + criterion(logits) if step == 6 else loss).backward()
    optimizer.step()
sizes = [size for size in rows if size != 12]  # exclude the first layer's weight, whose shape is [12, 7]
torch.save({"weights": net.state_dict(), "rows": sum(sizes), "graphs": len(graphs)}, f"result-{dist.get_rank()}.pt")
dist.destroy_process_group()
