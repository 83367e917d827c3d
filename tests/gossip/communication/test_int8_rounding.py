"""Int8 quantization of weights: bias, error bound and special values."""

import math

import pytest
import torch

from gosgd.gossip.communication.transports.vector_layout import VectorSpec, with_block
from gosgd.gossip.compression.int8 import QUANT_GROUP_SIZE, Int8Layout, Int8Quantizer
from gosgd.gossip.compression.loading import Compression


def received(weights, rounding=None):
    """Return `weights` of shape [groups, group size] after an int8 round trip."""
    rounding = rounding or Int8Quantizer(weights.flatten(), 0)
    values, scales = torch.empty(weights.shape, dtype=torch.int8), torch.empty(len(weights), 1)
    rounding.round(weights, values, scales)
    theirs = torch.zeros_like(weights)
    rounding.merge(theirs, values, scales, 1.0)
    return theirs


def normal(groups):
    return torch.randn(groups, QUANT_GROUP_SIZE, generator=torch.Generator().manual_seed(0))


def test_quantization_is_unbiased_even_for_tiny_weights():
    weights = normal(2)
    weights[1, :32] = 1.0  # normalization weights, followed by biases of 1/8 of a quantization step
    weights[1, 32:] = 0.001
    rounding, messages = Int8Quantizer(weights.flatten(), 0), 2000
    mean = torch.stack([received(weights, rounding) for _ in range(messages)]).double().mean(0)
    largest_deviation = weights.abs().amax(1, keepdim=True) / 126 / 2 / math.sqrt(messages)
    assert ((mean - weights).abs() < 4.5 * largest_deviation).all()


def test_error_is_bounded_by_per_group_quantization_step():
    weights = normal(2500) * torch.logspace(-30, 30, 2500).unsqueeze(1)
    steps = (received(weights) - weights) / (weights.abs().amax(1, keepdim=True) / 126)
    assert steps.abs().max() < 1.001
    assert steps.std().item() == pytest.approx(math.sqrt(1 / 6), rel=0.03)


def test_quantization_errors_are_uncorrelated_across_workers():
    weights = normal(100)
    errors = [(received(weights, Int8Quantizer(weights.flatten(), seed)) - weights).flatten() for seed in "ab"]
    assert torch.corrcoef(torch.stack(errors))[0, 1].abs() < 0.06


def test_quantization_preserves_exact_zeros():
    weights = normal(2)
    weights[0] = weights[1, :40] = 0
    assert not received(weights)[weights == 0].any()


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_non_finite_weight_affects_only_its_quantization_group(value):
    weights = normal(3)
    weights[1, 5] = value
    assert received(weights).isfinite().sum(1).tolist() == [QUANT_GROUP_SIZE, 0, QUANT_GROUP_SIZE]


def test_quantization_groups_are_aligned_regardless_of_block_offset():
    assert Int8Layout.of(range(100, 1000), 900, torch.float32) == Int8Layout(torch.float32, 28, 12, 104)


def test_decode_rejects_out_of_range_block_index():
    spec = VectorSpec(256, compression=Compression("int8"), blocks=2)
    word = spec.encode(0, exact=False)
    assert spec.decode(torch.empty(128), with_block(word, 1)).nbytes == 2 * (QUANT_GROUP_SIZE + 4)
    with pytest.raises(ValueError, match="got a message with block 2, expected 0 to 1"):
        spec.decode(torch.empty(128), with_block(word, 2))
