"""Copying weights into reduced-precision messages, and measuring them for the divergence check."""

import itertools
import math

import pytest
import torch
from torch import nn

from gosgd.gossip.communication.queue.copying import WeightCopier
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.wire_format import WireFormat
from gosgd.gossip.weights.flat_parameters import FlatParameters


def copier_and_slot(flat, compress, part=slice(0, None), **options):
    """Return a copier for one block of the weights, and a buffer for its message."""
    block = flat.vector[part]
    if compress is None:
        return WeightCopier(flat, 0, parts=[part], **options), torch.zeros_like(block)
    parts = [range(flat.dimension)[part]]
    layout = WireFormat(Compression(compress), parts, flat.parameter_size, flat.parameter_starts, block.dtype)
    copier = WeightCopier(flat, 0, parts=[part], wire_format=layout, **options)
    return copier, layout.view(torch.zeros_like(block), 0)


def passed_on(model: nn.Module, dtype: torch.dtype, weight: float) -> None:
    """Merge a model's weights with a copy of them that was quantized to `dtype`."""
    flat = FlatParameters(model)
    messages, slot = copier_and_slot(flat, str(dtype).removeprefix("torch."))
    messages.write(slot)
    messages.merge(slot, weight, 1)


@pytest.mark.parametrize("weight", [0.25, 0.75, 1.0])
def test_float16_message_clamps_parameters_but_not_buffers(weight):
    model = nn.BatchNorm1d(64)
    model.running_var.fill_(1e5)
    model.running_mean.fill_(-1e30)
    nn.init.constant_(model.bias, -1e5)
    passed_on(model, torch.float16, weight)
    assert torch.equal(model.running_var, torch.full((64,), 1e5))
    assert torch.equal(model.running_mean, torch.full((64,), -1e30))
    torch.testing.assert_close(model.bias, torch.full((64,), -(1 - weight) * 1e5 - weight * 65504))


def test_bfloat16_message_preserves_large_float32_values():
    model = nn.BatchNorm1d(64)
    model.running_var.fill_(1e30)
    passed_on(model, torch.bfloat16, 0.5)
    torch.testing.assert_close(model.running_var, torch.full((64,), 1e30), rtol=0.01, atol=0)


def test_float16_message_is_lossless_for_float16_model():
    model = nn.Linear(3, 3).half()
    before = model.weight.detach().clone()
    passed_on(model, torch.float16, 0.5)
    assert torch.equal(model.weight, before)


@pytest.mark.parametrize(("compress", "cached_numel"), [(None, 1), (None, 1 << 22), ("int8", 1)])
def test_divergence_check_during_message_copy_covers_parameters_but_not_buffers(compress, cached_numel, monkeypatch):
    monkeypatch.setattr("gosgd.gossip.weights.vector_copies._CACHED_NUMEL", cached_numel)
    model = nn.Linear(300, 300)
    model.register_buffer("variance", torch.full((100,), 1e9))
    flat = FlatParameters(model)
    part = slice(1001, flat.dimension)
    block, parameters = flat.vector[part], flat.vector[part.start : flat.parameter_size]
    copier, slot = copier_and_slot(flat, compress, part)

    size = parameters.double().square().mean().sqrt().item()
    copier.write(slot)
    measured = copier.magnitudes[0].read()
    if compress == "int8":
        assert size / 8 <= measured <= size
    else:
        assert measured == pytest.approx(size, rel=1e-4)
        assert torch.equal(slot, block)
    for at, value in itertools.product((0, 5000, -1), (math.nan, -math.inf, 1e9)):
        parameters[at] = value
        copier.write(slot)
        assert not copier.magnitudes[0].read() < 1e6
        parameters[at] = 0
