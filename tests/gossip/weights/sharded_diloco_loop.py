"""Script in which two hosts with two shards each train with `attach`, resume from saved states, and load weights."""

import copy
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gosgd

dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
os.environ["GOSGD_SHM_DIR"] = sys.argv[1 + dist.get_rank() // 2]


def attach(outputs, method):
    torch.manual_seed(0)
    model = fully_shard(nn.Linear(200, outputs), mesh=mesh["shard"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    exchange = gosgd.attach(model, optimizer, method=method, tau=4, blocks=4, overlap_steps=3, compress="sign")

    def train(steps, scale=1.0):
        for _ in range(steps):
            torch.manual_seed(4 * exchange.steps + dist.get_rank())
            optimizer.zero_grad()
            (scale * model(torch.randn(8, 200)).square().mean()).backward()
            optimizer.step()
        return model.weight.full_tensor()

    return model, exchange, train


for case in ((5, "diloco"), (1, "persyn")):  # with one output, the second shard is empty
    model, exchange, train = attach(*case)
    initial = copy.deepcopy(model.state_dict())
    with exchange:
        assert exchange.job.hosts
        train(6)
        weights, state = copy.deepcopy((model.state_dict(), exchange.state_dict()))
        expected = train(6)
    model, exchange, train = attach(*case)
    with exchange:
        model.load_state_dict(weights)
        exchange.load_state_dict(state)
        exchange.start(6)
        assert torch.equal(train(6), expected)
        model.load_state_dict(initial)
        assert torch.equal(train(8, scale=0.0), initial["weight"].full_tensor())
dist.destroy_process_group()
