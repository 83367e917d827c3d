"""Checks of the Triton codecs against the torch code on a CPU. They run on a GPU, or in Triton's interpreter."""

import math
import warnings

import pytest
import torch

from gosgd.gossip.compression.arrays import as_tensor
from gosgd.gossip.compression.base import Placement, Workspace
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.message_format import PackedTensors
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator

OPTIONS = {
    "modulo": "modulo",
    "modulo3": {"name": "modulo", "bits": 3},
    "modulo4": {"name": "modulo", "bits": 4},
    **{name: name for name in ("int8", "int4", "int2", "sign")},
}
DTYPES = torch.float32, torch.bfloat16, torch.float16
ODD_SIZES = 4224, 1, 130, 4099, 1026, 7
"""An aligned tensor of more than one tile, and others that begin and end at odd positions."""
_GUARD = 24


def interpreted(check, *arguments):
    with warnings.catch_warnings(action="ignore"):  # NumPy warns of the NaNs that a GPU computes in silence
        return check("cpu", *arguments)


class Codec:
    """A compressor whose vectors and messages lie between guards, which no kernel may overwrite."""

    def __init__(self, name, initial, sizes, device=None, start=0, synchronous=False):
        self.device, self._start = device or "cpu", start
        vector = self._guarded(initial, start)[1]
        self.compressor = Compression(OPTIONS[name]).create(vector if device else None)
        assert ("fused" in type(self.compressor).__module__) == bool(device)
        placement = Placement(start, sizes, vector.dtype)
        self.compressor.bind(vector, placement, Workspace(vector))
        (self.compressor.start_synchronous if synchronous else self.compressor.reset)(vector)
        self.layout = PackedTensors(self.compressor.message_spec(placement))

    def _guarded(self, values, offset=0):
        memory = torch.full((offset + len(values) + _GUARD,), 77, dtype=values.dtype, device=self.device)
        return memory, memory[offset : offset + len(values)].copy_(values)

    def write(self, values):
        memory, message = self._guarded(torch.zeros(self.layout.nbytes, dtype=torch.uint8))
        squares = self.compressor.encode_and_measure(self._guarded(values, self._start)[1], self.layout.views(message))
        assert (memory[-_GUARD:] == 77).all()
        self.squares = float(squares)
        return message.cpu()

    def merge(self, message, values, weight=1.0):
        (memory, self.vector), estimator = self._guarded(values, self._start), ConsensusErrorEstimator()
        self.compressor.merge(self.layout.views(message.to(self.device)), self.vector, weight, estimator)
        assert (memory[-_GUARD:] == 77).all() and (memory[: self._start] == 77).all()
        self.distance = estimator.error(2)
        return self.vector.cpu()

    def decode(self, message, like):
        return self.compressor.decode(self.layout.views(message.to(self.device)), like.to(self.device)).cpu()

    def statistics(self):
        return [*map(float, self.compressor.range_statistics(self.vector, with_sizes=True))]

    @property
    def distances(self):
        return as_tensor(self.compressor.distances).cpu()


def vectors(sizes, dtype=torch.float32, count=2):
    """Return a start, and vectors that have moved away from it."""
    start, *steps = torch.randn(1 + count, sum(sizes), generator=torch.Generator().manual_seed(0))
    return (0.1 * start).to(dtype), *((0.1 * start + 0.01 * step).to(dtype) for step in steps)


def rms(vector):
    return vector.double().square().mean().sqrt().item()


def assert_close(found, expected, dtype):
    """Allow for rounding a weight of about 0.1 to the dtype, which the interpreter does by truncation."""
    eps = torch.finfo(dtype).eps
    torch.testing.assert_close(found, expected, rtol=2 * eps, atol=max(2e-5, 0.1 * eps))


def check_agreement(device, name, dtype, sizes, start):
    """Both write nearly the same bytes, and each decodes the messages of the other as that one does."""
    initial, sent, own = vectors(sizes, dtype)
    torch_code, kernels = (Codec(name, initial, sizes, where, start) for where in (None, device))
    assert kernels.layout.specs == torch_code.layout.specs
    messages = torch_code.write(sent), kernels.write(sent)
    if name != "sign" and sum(sizes) > 1000:  # a sum in another order changes the bytes of a scale
        assert (messages[0] == messages[1]).float().mean() > 0.96
    exact_squares = sent.double().square().sum().item()
    assert kernels.squares == pytest.approx(torch_code.squares if "modulo" in name else exact_squares, rel=1e-3)
    errors = []
    for message in messages:
        receivers = [Codec(name, initial, sizes, where, start) for where in (None, device)]
        assert_close(*(receiver.merge(message, own, 0.3) for receiver in receivers), dtype)
        decoded = [receiver.decode(message, own) for receiver in receivers]
        assert_close(*decoded, dtype)
        if "modulo" not in name and dtype == torch.float32:
            assert torch.equal(*decoded), "synchronous workers need the same bits"
        errors.append(rms(decoded[0].double() - sent.double()))
    rounding = torch.finfo(torch.bfloat16 if name == "int2" else dtype).eps * rms(sent)  # of a scale or a weight
    assert errors[1] == pytest.approx(errors[0], rel=0.02, abs=rounding if len(sent) == 1 else 0.1 * rounding)


def check_divergence(device, name, dtype, value):
    """A diverged weight shows in the norm, and makes the same values non-finite."""
    initial, sent, own = vectors(ODD_SIZES, dtype)
    for position in (0, 5000, -1):
        diverged = sent.clone()
        diverged[position] = value
        torch_code, kernels = (Codec(name, initial, ODD_SIZES, where, start=3) for where in (None, device))
        expected, found = (torch_code.decode(codec.write(diverged), own) for codec in (torch_code, kernels))
        assert not kernels.squares < 1e8
        assert torch.equal(found.isfinite(), expected.isfinite())


def check_zeros(device, name):
    zeros = torch.zeros(300)
    codec = Codec(name, zeros, (300,), device)
    assert not codec.decode(codec.write(zeros), zeros).any()


def check_range(device, name, distance):
    """Groups that are out of range, or NaN, are kept and counted alike, and raise the next periods alike."""
    initial, sent, own = vectors(ODD_SIZES)
    own[:1280] += distance * sent[:1280].flip(0)
    message = Codec(name, initial, ODD_SIZES, device).write(sent)
    torch_code, kernels = (Codec(name, initial, ODD_SIZES, where) for where in (None, device))
    for receiver in (torch_code, kernels):
        as_tensor(receiver.compressor.scores)[:10, 0] = torch.tensor([0, 0, 0, 9, 9, 9, 9, 9, 119, 119])
        merged = receiver.merge(message, own, 0.5)
        torch.testing.assert_close(merged[:1280], own[:1280], rtol=0, atol=0, equal_nan=True)
        assert as_tensor(receiver.compressor.out_of_range)[:10].all()
    expected, found = torch_code.statistics(), kernels.statistics()
    assert found[:3] == expected[:3] and found[1:3] == [7, 2]
    assert found[3] == pytest.approx(expected[3], rel=1e-3)
    assert kernels.distance == pytest.approx(torch_code.distance, rel=1e-3)
    torch.testing.assert_close(kernels.distances, torch_code.distances, rtol=1e-2, atol=1e-4)
    if math.isfinite(distance):
        assert found[4] == pytest.approx(own.square().sum().item() / 128, rel=1e-3)


def check_periods(device, synchronous):
    """Idle groups, jumps and a wider range give the periods of the torch code, over several messages."""
    initial, *moved = vectors(ODD_SIZES, count=3)
    moved[1][:2560] = moved[0][:2560]
    moved[2][2560:5000] *= 3
    codecs = [Codec("modulo", initial, ODD_SIZES, where, synchronous=synchronous) for where in (None, device)]
    for widening, vector in enumerate(moved, 1):
        periods = []
        for codec in codecs:
            codec.compressor.widening = widening
            message = codec.write(vector)
            periods.append(codec.layout.views(message)[1].int())
            as_tensor(codec.compressor.distances).mul_(0.5)
            before = codec.distances.clone()
            codec.compressor.decode_own(codec.layout.views(message.to(codec.device)), vector.to(codec.device))
            assert torch.equal(codec.distances, before)
        assert (periods[0] - periods[1]).abs().sum() <= 1
        torch.testing.assert_close(codecs[1].distances, codecs[0].distances, rtol=1e-3, atol=1e-7)


def check_gossip(device, name):
    """A worker with kernels and one without converge to each other, near their mean."""
    initial, *weights = vectors(ODD_SIZES)
    mean = sum(weights) / 2
    codecs = [Codec(name, initial, ODD_SIZES, where) for where in (None, device)]
    for _ in range(8):
        messages = [codec.write(vector) for codec, vector in zip(codecs, weights, strict=True)]
        weights = [codecs[own].merge(messages[1 - own], weights[own], 0.4) for own in range(2)]
    assert rms(weights[0] - weights[1]) < 0.15 * 0.014
    assert rms(weights[0] - mean) < 0.01
