"""Frozen weights may have any dtype and layout; trainable weights that cannot be averaged are rejected."""

import logging.handlers

import pytest
import torch
from torch import nn

import gosgd
from gosgd.gossip.weights.added_tensors import AddedTensorFinder
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.checkpoints.model_state import load_unexchanged_state, unexchanged_state
from gosgd.utils.errors import UserError

NAMES = ["float8_e4m3fn", "float8_e5m2", "float8_e4m3fnuz", "float8_e8m0fnu", "float4_e2m1fn_x2"]
DTYPES = [getattr(torch, name) for name in [*NAMES, "uint16", "uint64", "bool", "complex64", "complex128", "bfloat16"]]


def with_base(base):
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    model.base = nn.Parameter(base, requires_grad=False)
    return model


def filled(dtype, byte):
    return torch.full((6, 32), byte, dtype=torch.uint8).view(dtype)


class Training:
    """A worker whose frozen base weights the script can overwrite."""

    def __init__(self, method, rank, options, dtype):
        self.model = with_base(filled(dtype, 1))
        self.exchange = gosgd.build(method, self.model, **options)
        self.records = logging.handlers.BufferingHandler(100)
        logging.getLogger("gosgd").addHandler(self.records)

    def step(self, byte):
        self.model.base.data.view(torch.uint8).fill_(byte)
        self.exchange.step()
        return [record.getMessage() for record in self.records.buffer]

    def close(self):
        return self.exchange.close()


@pytest.mark.parametrize("transposed", [False, True])
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_frozen_weight_is_hashed_and_saved_in_checkpoint_only_if_modified(dtype, transposed):
    base = filled(dtype, 1)
    model = with_base(base.T if transposed else base)
    flat = FlatParameters(model)
    tensors = AddedTensorFinder(flat, [model])
    for _ in range(2):
        assert not any(added.reason for added in tensors.search(compare_values=True))
    state = unexchanged_state(model, flat)
    assert not state["tensors"]
    load_unexchanged_state(model, state)
    base.view(torch.uint8).zero_()
    assert set(unexchanged_state(model, flat)["tensors"]) == {"base"}


@pytest.mark.parametrize(
    "make",
    [
        lambda value: (value * torch.eye(3)).to_sparse(),
        lambda value: torch.full((3,), value * 1j).conj(),
    ],
    ids=["sparse", "conjugated"],
)
def test_frozen_weight_with_special_layout_is_hashed_but_not_saved_in_checkpoint(make):
    model = with_base(make(1.0))
    flat = FlatParameters(model)
    assert flat.fingerprint != FlatParameters(with_base(make(2.0))).fingerprint
    flat.check_complete()
    assert not AddedTensorFinder(flat, [model]).search(compare_values=True)
    assert flat.constants() == {id(model.base)}
    load_unexchanged_state(model, unexchanged_state(model, flat))


def test_frozen_meta_tensor_is_not_reported_as_modified():
    model = with_base(torch.empty(3, device="meta"))
    assert not any(added.reason for added in AddedTensorFinder(FlatParameters(model), [model]).search(True))


@pytest.mark.parametrize("others", [torch.float32, torch.float8_e4m3fn], ids=str)
def test_trainable_float8_parameter_is_rejected(others):
    model = with_base(filled(torch.float8_e4m3fn, 1)).requires_grad_()
    model.weight.data, model.bias.data = model.weight.data.to(others), model.bias.data.to(others)
    with pytest.raises(UserError, match=r"got trained parameter '\w+' of torch.float8_e4m3fn, expected .* freeze it"):
        FlatParameters(model)


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.float4_e2m1fn_x2], ids=str)
def test_training_with_frozen_8_bit_weights_warns_only_if_they_change(team, dtype):
    job = team("gosgd", 2, {"rho": 1.0}, worker=Training, dtype=dtype)
    assert job.ask("step", 1) == [[], []]
    for (warning,) in job.ask("step", 2):
        assert "'base' is frozen, but the script changes it. It is not exchanged" in warning
    assert sorted(job.ask("close")) == [False, True]


@pytest.mark.parametrize(
    ("dtype", "released"),
    [
        (torch.uint8, [40495579203938772, 40495579203938772]),
        (torch.bfloat16, [5971780245110485689, 5458847221904968252]),
        (torch.float32, [413620024289650897, 1728321368465451184]),
        (torch.float64, [568358486056956546, 2814730628443082938]),
    ],
    ids=["uint8", "bfloat16", "float32", "float64"],
)
def test_fingerprint_of_large_frozen_weight_is_stable_across_releases(dtype, released):
    """Checkpoints store the fingerprint, so it must still equal the values that release 0.2.0 computed."""
    values = (torch.arange(3 * 1_100_000) % 251 - 100).to(dtype).view(3, -1)
    found = [FlatParameters(with_base(base)).fingerprint for base in (values, values.T)]
    assert found == released
