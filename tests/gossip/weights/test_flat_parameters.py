"""A model whose tensors are views of the flat vector trains exactly like an unflattened copy."""

import copy
import math
from itertools import pairwise

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from gosgd.gossip.weights.flat_parameters import FlatParameters


def convolutional() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, 5, 3), nn.BatchNorm2d(5), nn.ReLU(), nn.Flatten(), nn.Linear(5 * 6 * 6, 7), nn.Linear(7, 4)
    )


def tensors(model: nn.Module) -> dict[str, torch.Tensor]:
    return dict([*model.named_parameters(), *model.named_buffers()])


def test_multiple_modules_share_one_vector_with_parameters_first():
    first, second = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4)), nn.BatchNorm1d(5)
    flat = FlatParameters([first, second])
    with torch.no_grad():
        flat.vector[: flat.parameter_size] = 7
    assert all((parameter == 7).all() for module in (first, second) for parameter in module.parameters())
    assert (second.running_var == 1).all()
    flat.check()
    assert FlatParameters([nn.Linear(3, 4)]).fingerprint == FlatParameters(nn.Linear(3, 4)).fingerprint


def test_every_floating_tensor_is_a_view_and_keeps_its_values():
    model = convolutional()
    before = {name: tensor.clone() for name, tensor in tensors(model).items()}
    flat = FlatParameters(model)
    storage = flat.vector.untyped_storage().data_ptr()
    for name, tensor in tensors(model).items():
        assert torch.equal(tensor, before[name])
        inside = 0 <= tensor.untyped_storage().data_ptr() - storage < flat.vector.nbytes
        assert inside == tensor.is_floating_point()
        assert tensor.data_ptr() % 64 == 0 or not tensor.is_floating_point()
    assert flat.vector.shape == (flat.dimension,)
    assert not flat.vector.requires_grad


def test_flat_vector_and_model_share_storage():
    model = convolutional()
    flat = FlatParameters(model)
    flat.vector.fill_(0.5)
    assert all(bool((tensor == 0.5).all()) for tensor in tensors(model).values() if tensor.is_floating_point())
    with torch.no_grad():
        model[0].weight.fill_(3.0)
    assert (flat.vector == 3).sum() == model[0].weight.numel()


def test_running_stats_are_flattened_but_num_batches_tracked_is_not():
    model = convolutional()
    flat = FlatParameters(model)
    model(torch.randn(4, 3, 8, 8))
    flat.vector.zero_()
    assert bool((model[1].running_var == 0).all())
    assert model[1].num_batches_tracked == 1


@settings(max_examples=30)
@given(st.lists(st.integers(1, 40), min_size=2, max_size=5), st.booleans())
def test_views_do_not_overlap_and_padding_is_zero(widths, bias):
    model = nn.Sequential(*(nn.Linear(a, b, bias=bias) for a, b in pairwise(widths)))
    flat = FlatParameters(model)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(1)
    elements = sum(parameter.numel() for parameter in model.parameters())
    assert flat.vector.sum() == elements, "no element belongs to two tensors, and no gap to any"
    assert flat.dimension == sum(math.ceil(parameter.numel() / 16) * 16 for parameter in model.parameters())


def train(model: nn.Module, optimizer: torch.optim.Optimizer, channels_last: bool = False) -> list[torch.Tensor]:
    torch.manual_seed(1)
    losses = []
    for _ in range(6):
        x = torch.randn(8, 3, 8, 8)
        x = x.to(memory_format=torch.channels_last) if channels_last else x
        loss = nn.functional.cross_entropy(model(x), torch.randint(4, (8,)))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
    return losses


@pytest.mark.parametrize("channels_last", [False, True])
@pytest.mark.parametrize(
    "optimizer",
    [
        lambda parameters: torch.optim.SGD(parameters, 0.1, momentum=0.9, nesterov=True, weight_decay=1e-4),
        lambda parameters: torch.optim.AdamW(parameters, 0.01),
    ],
    ids=["sgd", "adamw"],
)
def test_training_matches_unflattened_model(optimizer, channels_last):
    torch.manual_seed(0)
    model = convolutional()
    if channels_last:
        model = model.to(memory_format=torch.channels_last)
    twin = copy.deepcopy(model)
    flat = FlatParameters(model)
    ours, theirs = (train(m, optimizer(m.parameters()), channels_last) for m in (model, twin))
    torch.testing.assert_close(ours, theirs, rtol=1e-5, atol=1e-6)
    for name, tensor in tensors(twin).items():
        torch.testing.assert_close(tensors(model)[name], tensor, rtol=1e-4, atol=1e-5)
    flat.check()


def test_channels_last_strides_are_kept():
    model = nn.Conv2d(4, 6, 3).to(memory_format=torch.channels_last)
    strides, before = model.weight.stride(), model.weight.clone()
    FlatParameters(model)
    assert model.weight.stride() == strides
    assert torch.equal(model.weight, before)


def test_non_contiguous_parameter_becomes_contiguous():
    model = nn.Linear(4, 4, bias=False)
    model.weight = nn.Parameter(torch.arange(32.0).view(4, 8)[:, ::2])
    before = model.weight.detach().clone()
    FlatParameters(model)
    assert model.weight.is_contiguous()
    assert torch.equal(model.weight, before)


def test_tied_parameters_stay_tied():
    model = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6))
    model[1].weight = model[0].weight
    flat = FlatParameters(model)
    assert flat.dimension == 48 + 16 + 16
    assert model[1].weight is model[0].weight
    with torch.no_grad():
        model[0].weight.fill_(2)
    assert bool((model[1].weight == 2).all())
    model[1].weight = nn.Parameter(model[1].weight.detach().clone())
    with pytest.raises(ValueError, match="was replaced after the exchange was built"):
        flat.check()


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16])
def test_flat_vector_uses_model_dtype(dtype):
    flat = FlatParameters(nn.Linear(3, 3).to(dtype))
    assert flat.vector.dtype == dtype


def test_mixed_dtypes_use_widest_vector_and_keep_parameter_dtypes():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).double())
    flat = FlatParameters(model)
    flat.load(torch.ones_like(flat.vector))
    assert (flat.vector.dtype, model[0].bias.dtype) == (torch.float64, torch.float32)
    assert all(bool((parameter == 1).all()) for parameter in model.parameters())


def test_mixed_devices_are_rejected():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta"))
    with pytest.raises(ValueError, match=r"more than one device: cpu .*, meta"):
        FlatParameters(model)


def test_complex_parameters_raise_and_persistent_complex_buffers_warn(caplog):
    model = nn.Linear(2, 2)
    model.register_buffer("turns", torch.ones(4, dtype=torch.complex64), persistent=False)
    assert FlatParameters(model).dimension == 32
    assert not caplog.messages
    model.register_buffer("state", torch.ones(4, dtype=torch.complex64))
    assert FlatParameters(model).dimension == 32
    (said,) = caplog.messages
    assert said.startswith("complex buffer 'state' is not exchanged, so each worker keeps its own copy")
    model.phase = nn.Parameter(torch.ones(4, dtype=torch.complex64))
    with pytest.raises(ValueError, match="the complex parameter 'phase'"):
        FlatParameters(model)


def test_model_without_parameters_is_rejected():
    with pytest.raises(ValueError, match="ReLU has no floating-point parameters"):
        FlatParameters(nn.ReLU())


def test_fingerprint_depends_on_names_shapes_and_dtype():
    prints = [
        FlatParameters(nn.Linear(3, 4)).fingerprint,
        FlatParameters(nn.Linear(4, 3)).fingerprint,
        FlatParameters(nn.Linear(3, 4).double()).fingerprint,
        FlatParameters(nn.Sequential(nn.Linear(3, 4))).fingerprint,
    ]
    assert len(set(prints)) == 4
    assert FlatParameters(nn.Linear(3, 4)).fingerprint == prints[0]
    assert all(0 <= one < 1 << 63 for one in prints)


BREAKS = {
    "to another type": lambda model: model.double(),
    "load_state_dict(assign=True)": lambda model: model.load_state_dict(copy.deepcopy(model.state_dict()), assign=True),
    "a buffer removed": lambda model: setattr(model[1], "running_mean", None),
    "a parameter replaced": lambda model: setattr(model[4], "weight", nn.Parameter(model[4].weight.detach().clone())),
    "another layout": lambda model: model.to(memory_format=torch.channels_last),
}


@pytest.mark.parametrize("how", BREAKS)
def test_check_raises_when_tensor_no_longer_aliases_flat_vector(how):
    model = convolutional()
    flat = FlatParameters(model)
    BREAKS[how](model)
    with pytest.raises(ValueError, match="was replaced after the exchange was built"):
        flat.check()
    with pytest.raises(ValueError, match=r"call \.to\(\), \.half\(\) or load_state_dict\(assign=True\) before"):
        flat.check()


@pytest.mark.parametrize(
    "harmless",
    [
        lambda model: model.load_state_dict(copy.deepcopy(model.state_dict())),
        lambda model: model.to("cpu"),
        lambda model: model.requires_grad_(False),
        lambda model: model.eval(),
        lambda model: model.zero_grad(),
        lambda model: train(model, torch.optim.SGD(model.parameters(), 0.1)),
    ],
    ids=["load_state_dict", "to the same device", "requires_grad", "eval", "zero_grad", "training"],
)
def test_check_passes_after_operations_that_preserve_aliasing(harmless):
    model = convolutional()
    flat = FlatParameters(model)
    harmless(model)
    flat.check()


def test_parameters_precede_buffers_in_flat_vector():
    model = convolutional()
    flat = FlatParameters(model)
    flat.vector[: flat.parameter_size] = 3.0
    flat.vector[flat.parameter_size :] = 5.0
    assert all(bool((parameter == 3.0).all()) for parameter in model.parameters())
    assert all(bool((buffer == 5.0).all()) for buffer in model.buffers() if buffer.is_floating_point())
    assert flat.parameter_size >= sum(parameter.numel() for parameter in model.parameters())


def assign_a_buffer(model: nn.Module) -> None:
    model[1].running_mean = 0.5 * model[1].running_mean + 2


def move_a_parameter(model: nn.Module) -> None:
    """Replace a parameter's storage, as cuDNN's `LSTM.flatten_parameters()` does."""
    model[4].weight.data = torch.full_like(model[4].weight, 2)


@pytest.mark.parametrize(("move", "name"), [(assign_a_buffer, "1.running_mean"), (move_a_parameter, "4.weight")])
def test_reallocated_tensor_is_made_a_view_of_flat_vector_again_and_keeps_its_values(move, name):
    model = convolutional()
    flat = FlatParameters(model)
    move(model)
    assert tensors(model)[name] not in flat
    flat.check()
    assert (tensors(model)[name] == 2).all()
    flat.vector.fill_(7)
    assert (tensors(model)[name] == 7).all()
    train(model, torch.optim.SGD(model.parameters(), 0.1))
    flat.check()


class Buffered(nn.Linear):
    """A layer with buffers of every kind."""

    def __init__(self) -> None:
        super().__init__(4, 4)
        self.register_buffer("average", torch.zeros(3))
        self.register_buffer("table", torch.randn(4), persistent=False)
        self.register_buffer("wide table", torch.randn(4, dtype=torch.float64), persistent=False)
        self.register_buffer("count", torch.tensor(3))
        self.register_buffer("mask", torch.full((4, 4), -math.inf).triu(1))


def test_buffers_that_training_changes_are_exchanged_and_others_are_not(caplog):
    model = Buffered()
    before = {name: buffer.clone() for name, buffer in model.named_buffers()}
    flat = FlatParameters(model)
    flat.vector.fill_(7)
    changed = [name for name, buffer in model.named_buffers() if not torch.equal(buffer, before[name])]
    assert changed == ["average"]
    assert not caplog.messages


def test_buffer_with_different_dtype_is_excluded_with_warning(caplog):
    model = Buffered()
    model.register_buffer("moments", torch.zeros(3, dtype=torch.float64))
    assert FlatParameters(model).dimension == FlatParameters(Buffered()).dimension
    (told,) = caplog.messages
    assert told.startswith("torch.float64 tensor on cpu 'moments' is not exchanged")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex128])
def test_frozen_parameters_are_not_flattened_but_affect_model_fingerprint(dtype, caplog):
    def adapted(value: float) -> nn.Module:
        frozen = nn.Linear(40, 40, dtype=dtype).requires_grad_(False)
        nn.init.constant_(frozen.weight, value)
        nn.init.zeros_(frozen.bias)
        return nn.Sequential(frozen, nn.Linear(40, 2))

    model = adapted(0.5)
    flat = FlatParameters(model)
    assert flat.dimension == FlatParameters(nn.Linear(40, 2)).dimension
    assert not caplog.messages
    assert flat.fingerprint == FlatParameters(adapted(0.5)).fingerprint != FlatParameters(adapted(0.25)).fingerprint
    flat.check_complete()
    model[0].bias.requires_grad_(True)
    with pytest.raises(ValueError, match=r"parameter '0\.bias' is trained but not exchanged"):
        flat.check_complete()


def test_layer_replaced_after_flattening_is_rejected():
    model = convolutional()
    flat = FlatParameters(model)
    model[4] = nn.Linear(model[4].in_features, 7)
    with pytest.raises(ValueError, match=r"parameter '4\.weight'.*did not exist when the exchange was built"):
        flat.check_complete()


def test_non_finite_buffer_entries_revert_to_last_finite_values():
    model = convolutional()
    flat = FlatParameters(model)
    model[1].running_var.fill_(3.0)
    flat.check()
    model[1].running_var[1:3] = torch.tensor([math.inf, math.nan])
    model[1].running_var[4] = 5.0
    flat.check()
    assert model[1].running_var.tolist() == [3.0, 3.0, 3.0, 3.0, 5.0]


def test_nonfinite_returns_name_of_first_nan_or_inf_parameter():
    model = convolutional()
    flat = FlatParameters(model)
    assert flat.nonfinite() is None
    with torch.no_grad():
        model[4].bias[3] = math.nan
        model[5].weight[0, 0] = math.inf
    assert flat.nonfinite() == "4.bias"


def test_lazy_module_is_rejected_before_first_forward():
    model = nn.Sequential(nn.LazyLinear(4), nn.Linear(4, 2))
    with pytest.raises(ValueError, match=r"'0\.weight' of a lazy layer .*; call the model once before"):
        FlatParameters(model)
    model(torch.zeros(2, 3))
    FlatParameters(model)


def test_temporarily_swapped_weights_are_restored_on_exception():
    model = convolutional().eval()
    flat = FlatParameters(model)
    other, before = torch.zeros_like(flat.vector), flat.vector.clone()
    x = torch.randn(2, 3, 8, 8)
    expected = model(x)
    with pytest.raises(RuntimeError), flat.replaced(other):
        assert (model(x) == 0).all()
        assert torch.equal(other, before)
        raise RuntimeError
    assert torch.equal(model(x), expected)
    assert (other == 0).all()
