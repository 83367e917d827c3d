"""SHADE against a NumPy implementation of the thesis, moving averages and options."""

import math

import numpy as np
import pytest
import torch
from torch import nn

from gosgd.regularizers import Shade
from gosgd.regularizers.shade import _chunked_loss, shade_loss

FORMS = pytest.mark.parametrize("form", ["exp", "sigmoid"])


def present(y: np.ndarray, form: str) -> np.ndarray:
    """Return p(B = 1 | y), the probability that the neuron's binary latent variable is on."""
    return 1 / (1 + np.exp(-y)) if form == "sigmoid" else 1 - np.exp(-np.maximum(y, 0))


def omega(y: np.ndarray, mu0: np.ndarray, mu1: np.ndarray, form: str) -> tuple[float, np.ndarray]:
    """Return the SHADE loss (thesis equation 4.10) and its gradient, for y [K, C, ...] with two means per channel C."""
    total, gradient = 0.0, np.zeros_like(y)
    for c in range(y.shape[1]):
        one = y[:, c]
        p = present(one, form)
        squares0, squares1 = (one - mu0[c]) ** 2, (one - mu1[c]) ** 2
        total += ((1 - p) * squares0 + p * squares1).mean()
        slope = p * (1 - p) if form == "sigmoid" else np.where(one > 0, np.exp(-one), 0)
        moved = 2 * (1 - p) * (one - mu0[c]) + 2 * p * (one - mu1[c])
        gradient[:, c] = (slope * (squares1 - squares0) + moved) / one.size
    return total, gradient


def activations(*shape: int) -> torch.Tensor:
    torch.manual_seed(0)
    return (2 * torch.randn(*shape, dtype=torch.double)).requires_grad_()


@FORMS
@pytest.mark.parametrize("shape", [(9, 4), (5, 4, 3, 2)])
def test_value_and_gradient_agree_with_numpy(shape, form):
    y, means = activations(*shape), np.linspace(-1.5, 2, 8).reshape(2, 4)
    loss = shade_loss(y, torch.tensor(means[0]), torch.tensor(means[1]), form)
    loss.backward()
    value, gradient = omega(y.detach().numpy(), *means, form)
    assert float(loss.detach()) == pytest.approx(value, rel=1e-10)
    np.testing.assert_allclose(y.grad.numpy(), gradient, rtol=1e-10, atol=1e-15)
    summed = shade_loss(y.detach(), torch.tensor(means[0]), torch.tensor(means[1]), form, reduction="sum")
    assert float(summed) == pytest.approx(value * y.numel() / 4, rel=1e-10)


@FORMS
@pytest.mark.parametrize("shape", [(7, 4), (5, 4, 6)])
def test_fused_loss_and_gradient_match_autograd(shape, form):
    y = activations(*shape)
    low, high = torch.linspace(-2, 0, 4).double(), torch.linspace(0.5, 3, 4).double()
    shade_loss(y, low, high, form, "sum").backward()
    gradient, sums = _chunked_loss(y.detach(), low, high, 0.3, form)
    total, sums = sums[0].sum(), sums[1:]
    assert float(total) == pytest.approx(float(shade_loss(y.detach(), low, high, form, "sum")), rel=1e-12)
    torch.testing.assert_close(gradient, 0.3 * y.grad, rtol=1e-12, atol=1e-15)
    p = present(y.detach().numpy(), form)
    over = tuple(axis for axis in range(y.dim()) if axis != 1)
    columns = [one.sum(over) for one in (1 - p, p, (1 - p) * y.detach().numpy(), p * y.detach().numpy())]
    np.testing.assert_allclose(sums.numpy(), np.stack(columns), rtol=1e-12, atol=1e-15)


@FORMS
def test_loss_passes_gradcheck_and_means_get_no_gradient(form):
    means = torch.randn(2, 3, dtype=torch.double).requires_grad_()
    assert torch.autograd.gradcheck(lambda y: shade_loss(y, means[0], means[1], form), activations(6, 3))
    shade_loss(activations(6, 3), means[0], means[1], form).backward()
    assert means.grad is None


def test_single_neuron_gradient_matches_thesis_formula():
    """The gradient for one linear neuron and one sample is (delta_1 + delta_2) x.

    The thesis's discussion of this formula holds only for the sigmoid form.
    """
    torch.manual_seed(1)
    x, weight = torch.randn(5).double(), torch.randn(5).double().requires_grad_()
    mu0, mu1 = torch.tensor([-0.7], dtype=torch.double), torch.tensor([1.1], dtype=torch.double)
    y = weight @ x
    shade_loss(y.reshape(1, 1), mu0, mu1, "sigmoid").backward()
    value = float(y.detach())
    s = 1 / (1 + math.exp(-value))
    delta1 = s * (1 - s) * ((value - 1.1) ** 2 - (value + 0.7) ** 2)
    delta2 = 2 * s * (value - 1.1) + 2 * (1 - s) * (value + 0.7)
    np.testing.assert_allclose(weight.grad.numpy(), (delta1 + delta2) * x.numpy(), rtol=1e-10)


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(2, 3, 3), nn.ReLU(), nn.Flatten(), nn.Linear(48, 5), nn.ReLU(), nn.Linear(5, 4)
    ).double()


def batches(count: int) -> list[torch.Tensor]:
    torch.manual_seed(2)
    return [torch.randn(6, 2, 6, 6, dtype=torch.double) for _ in range(count)]


@FORMS
def test_moving_averages_match_reference_and_update_after_loss(form):
    model, targets = network(), torch.zeros(6, dtype=torch.long)
    shade = Shade(model, weight=0.5, form=form)
    state = {name: [-np.ones(n), np.ones(n), np.full(n, 0.5), np.full(n, 0.5)] for name, n in (("0", 3), ("3", 5))}
    for x in batches(3):
        model(x)
        got = float(shade(targets).detach())
        first = model[0](x)
        seen = {"0": first.detach().numpy(), "3": model[3](torch.relu(first).flatten(1)).detach().numpy()}
        expected = 0.0
        for name, y in seen.items():
            mu0, mu1, p0, p1 = state[name]
            expected += omega(y, mu0, mu1, form)[0]
            axes = tuple(axis for axis in range(y.ndim) if axis != 1)
            on = present(y, form)
            p0, p1 = 0.8 * p0 + 0.2 * (1 - on).mean(axes), 0.8 * p1 + 0.2 * on.mean(axes)
            mu0 = 0.8 * mu0 + 0.2 * ((1 - on) * y).mean(axes) / p0
            mu1 = 0.8 * mu1 + 0.2 * (on * y).mean(axes) / p1
            state[name] = [mu0, mu1, p0, p1]
        assert got == pytest.approx(0.5 * expected, rel=1e-10)
        for name, wanted in state.items():
            for mine, right in zip(shade.get_buffer(name), wanted, strict=True):
                np.testing.assert_allclose(mine.numpy(), right, rtol=1e-10)


@pytest.mark.slow
def test_moving_averages_stay_finite_for_dead_neuron():
    model = nn.Sequential(nn.Linear(2, 1), nn.ReLU(), nn.Linear(1, 2))
    nn.init.constant_(model[0].bias, -50.0)
    shade = Shade(model)
    for _ in range(600):
        model(torch.zeros(4, 2))
        loss = shade(torch.zeros(4, dtype=torch.long))
    found = shade.get_buffer("0")
    assert loss.isfinite()
    assert found.isfinite().all()
    mu0, _, _, p1 = found
    assert p1 < 1e-40
    assert mu0 == pytest.approx(-50, rel=1e-5)


def test_moving_averages_recover_from_inf_activation(monkeypatch):
    model = nn.Sequential(nn.Linear(1, 2), nn.ReLU(), nn.Linear(2, 2))
    shade = Shade(model)
    monkeypatch.setattr(shade, "_finite", lambda *_: True)  # skips the check, as in 49 of 50 calls on a GPU
    for x in (math.inf, 1.0):
        model(torch.tensor([[x], [0.5]]))
        loss = shade(torch.zeros(2))
    assert loss.isfinite()


def test_per_position_statistics_treat_each_position_as_a_neuron():
    model, (x,) = network(), batches(1)
    shade = Shade(model, weight=1.0, statistics="position", layers=["0"], example_inputs=x)
    assert shade.averages("0").mu0.shape == (3, 4, 4)
    y = model[0](x).detach()
    model(x)
    ones = torch.ones(48, dtype=torch.double)
    expected = shade_loss(y.flatten(1), -ones, ones)
    assert float(shade(torch.zeros(6)).detach()) == pytest.approx(float(expected), rel=1e-12)
    with pytest.raises(ValueError, match="got no example_inputs, expected a batch"):
        Shade(network(), statistics="position")
    model = nn.Sequential(nn.Conv2d(2, 3, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, 2)).double()
    Shade(model, statistics="position", example_inputs=x)
    with pytest.raises(
        ValueError, match=r"got an output of shape \(6, 3, 5, 5\) from layer '0', expected .*statistics of shape"
    ):
        model(torch.randn(6, 2, 7, 7, dtype=torch.double))


def test_sum_reduction_equals_mean_times_batch_size():
    losses = []
    for reduction in ("mean", "sum"):
        model, (x,) = network(), batches(1)
        shade = Shade(model, weight=1.0, reduction=reduction, layers=["3"])
        model(x)
        losses.append(float(shade(torch.zeros(6)).detach()))
    assert losses[1] == pytest.approx(6 * losses[0], rel=1e-12)


def test_state_dict_restores_moving_averages():
    model, (one, two) = network(), batches(2)
    shade = Shade(model)
    model(one)
    shade(torch.zeros(6))
    saved = {name: tensor.clone() for name, tensor in shade.state_dict().items()}
    other = network()
    again = Shade(other)
    again.load_state_dict(saved)
    losses = []
    for net, regularizer in ((model, shade), (other, again)):
        net(two)
        losses.append(float(regularizer(torch.zeros(6)).detach()))
    assert losses[0] == losses[1]
    assert all(torch.equal(a, b) for a, b in zip(shade.buffers(), again.buffers(), strict=True))


@pytest.mark.slow
def test_shade_loss_compiles_with_fullgraph():
    torch._dynamo.reset()
    compiled = torch.compile(shade_loss, backend="eager", fullgraph=True)
    y, means = activations(6, 3), torch.ones(3).double()
    assert float(compiled(y, -means, means).detach()) == pytest.approx(float(shade_loss(y, -means, means).detach()))
