"""The DDP wrapper that `loop` returns can be compiled and patched like the unwrapped model of other methods."""

import pytest
import torch
import torch.distributed as dist
from torch import nn

from gosgd.gossip.runtime.devices.data_parallel import TransparentDDP


@pytest.fixture
def wrapper():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield TransparentDDP(nn.Linear(2, 1), [], dist.new_group(), False)
    dist.destroy_process_group()


@pytest.mark.slow
def test_compile_compiles_the_model(wrapper):
    graphs, inputs = [], torch.ones(2)
    wrapper.module.forward = lambda inputs: nn.functional.linear(inputs, wrapper.module.weight)
    expected = wrapper(inputs)
    wrapper.compile(backend=lambda graph, _: graphs.append(graph) or graph)
    assert torch.equal(wrapper(inputs), expected)
    assert graphs


def test_forward_can_be_decorated(wrapper):
    inputs, forward = torch.ones(2), wrapper.forward
    expected = 2 * wrapper(inputs)
    wrapper.forward = lambda inputs: 2 * forward(inputs)
    assert torch.equal(wrapper(inputs), expected)


def test_a_replaced_forward_still_runs_inside_ddp(wrapper):
    wrapper.forward = lambda inputs: wrapper.weight @ inputs + wrapper.bias
    wrapper.require_forward_param_sync = False  # DDP's own `forward` sets this back to True
    wrapper(torch.ones(2)).sum().backward()
    assert wrapper.require_forward_param_sync
