"""A script for torchrun that trains the architectures that its arguments name, one after another."""

import sys
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.scripts.architectures.models import ARCHITECTURES

_STEPS = 4


def train(name: str) -> None:
    """Save the change of the weights, and the elements that this rank's layers have computed in the last step."""
    elements = 0

    def count(module: nn.Module, inputs: Any, output: torch.Tensor) -> None:
        nonlocal elements
        elements += output.numel()

    torch.manual_seed(0)
    net = ARCHITECTURES[name].build().train()
    for layer in net.modules():
        if isinstance(layer, nn.Linear | nn.Conv2d):
            layer.register_forward_hook(count)
    first = nn.utils.parameters_to_vector(net.parameters()).detach()
    model = nn.parallel.DistributedDataParallel(net, find_unused_parameters=True)
    optimizer = torch.optim.SGD(net.parameters(), 0.02)
    torch.manual_seed(dist.get_rank())
    for batch in [ARCHITECTURES[name].batch() for _ in range(_STEPS)]:
        elements = 0
        output = model(**batch)
        optimizer.zero_grad()
        (output.loss if "loss" in output else output.sample.square().mean()).backward()
        optimizer.step()
    change = nn.utils.parameters_to_vector(net.parameters()).detach() - first
    torch.save({"change": change, "elements": elements}, f"{name}-{dist.get_rank()}.pt")


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for argument in sys.argv[1:]:
        train(argument)
    dist.destroy_process_group()
