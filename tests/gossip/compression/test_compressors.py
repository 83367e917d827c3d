"""Contract tests for all compressors, and the arithmetic of the `modulo` compressor."""

import copy
from typing import NamedTuple

import numpy as np
import pytest
import torch

import gosgd
from gosgd.gossip.compression import modulo, rotated_sign
from gosgd.gossip.compression.base import Placement, Workspace
from gosgd.gossip.compression.loading import COMPRESSORS, Compression
from gosgd.gossip.compression.message_format import PackedTensors


class RotatedSign(gosgd.Compressor):
    """Wraps the quantizer of `async_diloco`, which has its own packet layout, as a `Compressor`."""

    def encode(self, vector):
        values = torch.nn.functional.pad(vector.float(), (0, -len(vector) % 512)).view(-1, 8, 64)
        scales = values.new_empty(len(values), 1, 1, dtype=rotated_sign.SCALE_DTYPE)
        signs = values.new_empty(len(values), 1, 64, dtype=torch.uint8)
        rotated_sign.SignCompression(vector.device).compress(values, 0, scales, signs)
        return scales, signs

    def decode(self, message, like):
        scales, signs = message
        return rotated_sign.SignCompression(like.device).expand(0, scales.float(), signs).flatten()[: len(like)]


class Row(NamedTuple):
    option: object
    bits: float  # bits per value, including scales and indices
    error: float  # RMS error for standard normal values, when the receiver's values differ by 0.01


ROWS = {
    "float16": Row("float16", 16, 3e-4),
    "bfloat16": Row("bfloat16", 16, 2e-3),
    "int8": Row("int8", 8.5, 0.01),
    "int4": Row("int4", 4.25, 0.13),
    "int2": Row("int2", 2.125, 0.36),
    "sign": Row("sign", 1, 0.62),
    "topk": Row({"name": "topk", "fraction": 0.25}, 16, 0.55),
    "modulo": Row("modulo", 2.0625, 0.01),
    "modulo 3": Row({"name": "modulo", "bits": 3}, 3.0625, 0.007),
    "modulo 4": Row({"name": "modulo", "bits": 4}, 4.0625, 0.005),
    "rotated sign": Row(RotatedSign, 1.03125, 0.62),
}
each_row = pytest.mark.parametrize("row", ROWS.values(), ids=ROWS)


def bound(option, vector, sizes=None):
    """Return a compressor that is bound to `vector` and uses it as its reference, if it needs one."""
    compressor = Compression(option).create()
    compressor.bind(vector, Placement(0, sizes or (len(vector),), vector.dtype), Workspace(vector))
    if isinstance(compressor, modulo.Modulo):
        compressor.reset(vector)
    return compressor


def nearby_vectors(length, dtype=torch.float32, distance=0.01):
    own, noise = torch.randn(2, length, generator=torch.Generator().manual_seed(0))
    return own.to(dtype), (own + distance * noise).to(dtype)


def rms(vector):
    return vector.double().square().mean().sqrt().item()


def test_every_built_in_compressor_has_a_row():
    assert COMPRESSORS.keys() <= ROWS.keys()


@each_row
def test_size_and_error(row):
    own, sent = nearby_vectors(32_768)
    message = bound(row.option, own).encode(sent)
    assert 8 * sum(tensor.nbytes for tensor in message) / len(sent) == pytest.approx(row.bits, abs=0.001)
    assert row.error / 2 < rms(bound(row.option, own).decode(message, own) - sent) < row.error


@each_row
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16], ids=str)
@pytest.mark.parametrize("length", [1, 1001])
@pytest.mark.slow
def test_in_place_path_equals_encode_and_decode_and_alters_no_input(row, dtype, length):
    own, sent = nearby_vectors(length, dtype)
    random_state = torch.get_rng_state()
    message = bound(row.option, own).encode(sent)
    decoded = bound(row.option, own).decode(message, own)
    assert (decoded.shape, decoded.dtype) == (own.shape, dtype)

    sender = bound(row.option, own)
    layout = PackedTensors(sender.message_spec(Placement.of(own)))
    views = layout.views(torch.empty(layout.nbytes, dtype=torch.uint8))
    sender.encode_into(sent, views)
    merged = own.clone()
    bound(row.option, own).merge(views, merged, 0.25)
    torch.testing.assert_close(merged, own.lerp(decoded, 0.25), rtol=0, atol=8 * torch.finfo(dtype).eps)
    assert all(map(torch.equal, (*views, own, sent), (*message, *nearby_vectors(length, dtype))))
    assert torch.equal(torch.get_rng_state(), random_state)


@each_row
def test_zeros_stay_zero(row):
    zeros = torch.zeros(300)
    assert not bound(row.option, zeros).decode(bound(row.option, zeros).encode(zeros), zeros).any()


@each_row
@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e12])
def test_a_diverged_weight_shows_in_the_measurement(row, value):
    own, sent = nearby_vectors(1000)
    sender = bound(row.option, own)
    message = sender.encode(sent)
    assert 1000 / 64 < sender.encode_and_measure(sent, message) < 2000
    sent[500] = value
    assert not sender.encode_and_measure(sent, message) < 1e15


@each_row
def test_state_round_trips(row):
    own, sent = nearby_vectors(1000)
    used, restored = bound(row.option, own), bound(row.option, own)
    used.decode(bound(row.option, own).encode(sent), own)
    restored.load_state_dict(copy.deepcopy(used.state_dict()))
    assert all(map(torch.equal, used.encode(own), restored.encode(own)))


@pytest.mark.parametrize("bits", [2, 3, 4])
def test_modulo_packs_the_low_bits_of_the_rotated_weights(bits):
    own, sent = nearby_vectors(1280)
    sender = bound({"name": "modulo", "bits": bits}, own)
    seed, period_bytes, packed = sender.encode(sent)
    signs, dither = sender.tables.noise(seed.numpy())[:, 0].astype(float)
    exponents, quarters = np.divmod(period_bytes.numpy().astype(int), 4)
    periods = 2.0 ** (exponents - 40) * (1 + quarters / 4) * (1 + dither[0] / 4)
    rotation = np.ones((1, 1))
    for _ in range(7):
        rotation = np.kron(rotation, [[1, 1], [1, -1]])
    expected = np.floor((sent.view(10, 128).double().numpy() * signs / periods + dither) @ rotation * 2**bits) % 2**bits
    single_bits = np.unpackbits(packed.numpy().reshape(bits, 10, 16), axis=0, bitorder="little")
    codes = np.einsum("rbgc,b->grc", single_bits.reshape(8, bits, 10, 16), 2 ** np.arange(bits))
    assert (codes.reshape(10, 128) == expected).mean() > 0.998


def test_modulo_is_unbiased_within_its_range():
    own, sent = nearby_vectors(1024)
    sender, receiver = bound("modulo", sent), bound("modulo", own)
    sender.load_state_dict({"distances": torch.full((8, 1), 0.015)})
    errors = torch.stack([receiver.decode(sender.encode(sent), own) - sent for _ in range(100)])
    assert rms(errors.mean(0)) < 0.12 * rms(errors)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_modulo_keeps_under_a_tenth_of_a_model_copy(dtype):
    own, sent = nearby_vectors(128_000, dtype)
    compressor = bound("modulo", own)
    compressor.decode(compressor.encode(sent), own)
    assert sum(getattr(value, "nbytes", 0) for value in vars(compressor).values()) < 0.1 * own.nbytes


@pytest.mark.parametrize("distance", [0.1, 1e3, 1e5])
def test_modulo_keeps_groups_that_are_out_of_range(distance):
    own, sent = nearby_vectors(12_800)
    message = bound("modulo", own).encode(sent)
    far = own + distance * sent.flip(0)
    receiver = bound("modulo", far)
    assert torch.equal(receiver.decode(message, far), far)
    assert receiver.out_of_range.all()


def test_modulo_adds_little_noise_after_all_workers_have_loaded_other_weights():
    own, sent = nearby_vectors(128_000, distance=1e-3)
    sender, receiver = (bound("modulo", torch.zeros_like(own)) for _ in range(2))
    receiver.encode(own)
    assert rms(receiver.decode(sender.encode(sent), own) - sent) < 0.01


def test_modulo_does_not_depend_on_chunks_or_autocast(monkeypatch):
    sizes = 16, 128, 700, 1, 256, 1000
    own, sent = nearby_vectors(sum(sizes))
    whole = bound("modulo", own, sizes).decode(bound("modulo", own, sizes).encode(sent), own)
    monkeypatch.setattr(modulo, "CPU_CHUNK_GROUPS", 3)
    with torch.autocast("cpu"):
        chunked = bound("modulo", own, sizes).decode(bound("modulo", own, sizes).encode(sent), own)
    torch.testing.assert_close(chunked, whole)
