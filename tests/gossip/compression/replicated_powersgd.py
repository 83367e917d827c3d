"""torchrun script: two workers of two ranks each restore a PowerSGD state, and must repeat their steps bitwise."""

import copy

import torch
import torch.distributed as dist
from torch import nn

import gosgd

dist.init_process_group("gloo")
group, _ = dist.new_subgroups(2)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32))
optimizer = torch.optim.SGD(model.parameters(), 0.1)


def train(steps):
    for step in steps:
        optimizer.zero_grad()
        generator = torch.Generator().manual_seed(100 * dist.get_rank() + step)
        wrapped(torch.randn(8, 32, generator=generator)).square().mean().backward()
        optimizer.step()
    return copy.deepcopy(model.state_dict())


with gosgd.attach(model, optimizer, method="fully_sync", process_group=group, compress="powersgd") as exchange:
    wrapped = exchange.wrap(model)
    weights, state = train(range(4)), copy.deepcopy(exchange.state_dict())
    expected = train(range(4, 7))
    model.load_state_dict(weights)
    exchange.load_state_dict(state)
    torch.testing.assert_close(train(range(4, 7)), expected, rtol=0, atol=0)
dist.destroy_process_group()
