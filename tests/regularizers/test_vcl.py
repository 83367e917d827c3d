"""Variance constancy loss against NumPy, the two theorems of the paper, and beta."""

import numpy as np
import pytest
import torch
from torch import nn

from gosgd.regularizers import VarianceConstancy
from gosgd.regularizers.vcl import MIN_BETA, vcl_loss


def loss_of(x: np.ndarray, beta: np.ndarray, n: int) -> tuple[float, np.ndarray, np.ndarray]:
    """Return the loss (equation 17 of the paper) and its gradients, from the definition of the unbiased variance."""
    halves = [x[:n], x[n : 2 * n]]
    means = [half.sum(0) / n for half in halves]
    s1, s2 = (((half - mean) ** 2).sum(0) / (n - 1) for half, mean in zip(halves, means, strict=True))
    ratio = s1 / (s2 + beta)
    of_s1 = -2 * (1 - ratio) / (s2 + beta) / beta.size
    of_s2 = 2 * (1 - ratio) * ratio / (s2 + beta) / beta.size
    gradient = np.zeros_like(x)
    gradient[:n] = of_s1 * 2 * (halves[0] - means[0]) / (n - 1)
    gradient[n : 2 * n] = of_s2 * 2 * (halves[1] - means[1]) / (n - 1)
    return ((1 - ratio) ** 2).mean(), gradient, of_s2


@pytest.mark.parametrize("n", [2, 3])
@pytest.mark.parametrize("shape", [(8, 5), (7, 3, 2, 4)])
def test_value_and_gradients_agree_with_numpy(shape, n):
    torch.manual_seed(0)
    x = torch.randn(*shape, dtype=torch.double, requires_grad=True)
    beta = (0.5 + torch.rand(shape[1:], dtype=torch.double)).requires_grad_()
    loss = vcl_loss(x, beta, n)
    loss.backward()
    value, of_x, of_beta = loss_of(x.detach().numpy(), beta.detach().numpy(), n)
    assert float(loss.detach()) == pytest.approx(value, rel=1e-10)
    np.testing.assert_allclose(x.grad.numpy(), of_x, rtol=1e-10, atol=1e-15)
    np.testing.assert_allclose(beta.grad.numpy(), of_beta, rtol=1e-10, atol=1e-15)


@pytest.mark.parametrize(("n", "size"), [(2, 3), (1, 9), (5, 9)])
def test_batch_too_small_for_subset_size_is_rejected(n, size):
    with pytest.raises(ValueError, match=f"got a batch of {size} and subset size n = {n}, expected"):
        vcl_loss(torch.randn(size, 3), torch.ones(3), n)


def test_symmetric_bimodal_distribution_has_lowest_loss():
    """Theorem 1: among distributions with the same variance, a symmetric Bernoulli has the lowest loss."""
    torch.manual_seed(0)
    units, n = 20_000, 10
    shape = (2 * n, units)
    samples = {
        "two equal modes": torch.randint(2, shape).double(),
        "uneven": (torch.rand(shape) < 0.3).double(),
        "three modes": torch.randint(3, shape).double(),
        "uniform": torch.rand(shape).double(),
        "normal": torch.randn(shape).double(),
        "laplace": torch.distributions.Laplace(0.0, 1.0).sample(shape).double(),
    }
    beta = torch.full((units,), 0.3).double()
    losses = {name: float(vcl_loss(x / x.std(), beta, n)) for name, x in samples.items()}
    least = losses.pop("two equal modes")
    assert 1.2 * least < min(losses.values()), losses


@pytest.mark.slow
@pytest.mark.parametrize(("p", "separates"), [(0.12, False), (0.5, True), (0.3, True)])
def test_minimizing_penalty_separates_two_clusters_only_if_their_sizes_are_balanced(p, separates):
    """Theorem 2, on a mixture of two Gaussians with weights p and 1 - p.

    A unit turns towards the difference of their means if p > 0.2113, and away from it for smaller p.
    """
    torch.manual_seed(3)
    weight = nn.Parameter(torch.tensor([1.0, 1.0]).double())
    optimizer = torch.optim.Adam([weight], lr=0.03)
    beta = torch.full((200,), 1e-6).double()
    for _ in range(150):
        member = (torch.rand(20_000, 1) < p).double()
        x = torch.randn(20_000, 2).double() + member * torch.tensor([4.0, 0.0]).double()
        loss = vcl_loss((x @ weight).reshape(100, 200), beta, 50)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    along = float(weight.detach()[0].abs() / weight.detach().norm())
    assert (along > 0.9) if separates else (along < 0.3), along


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(2, 3, 3), nn.ReLU(), nn.Flatten(), nn.Linear(48, 5), nn.ReLU(), nn.Linear(5, 4))


def test_beta_starts_at_one_is_learned_and_stays_positive():
    model, x = network(), torch.randn(8, 2, 6, 6)
    vcl = VarianceConstancy(model, n=2, weight=1.0, example_inputs=x)
    assert [tuple(one.shape) for one in vcl.parameters()] == [(3, 4, 4), (5,)]
    assert all((one == 1).all() for one in vcl.parameters())
    optimizer = torch.optim.SGD(vcl.parameters(), lr=1e4)
    for _ in range(5):
        model(x)
        vcl(torch.zeros(8)).backward()
        optimizer.step()
    model(x)
    vcl(torch.zeros(1))
    assert all((one >= MIN_BETA).all() for one in vcl.parameters())
    assert any((one != 1).any() for one in vcl.parameters())


def test_samples_outside_the_two_compared_batch_subsets_get_zero_gradient():
    model, x = nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 2)), torch.randn(9, 3, requires_grad=True)
    vcl = VarianceConstancy(model, n=3, weight=1.0, example_inputs=x)
    model(x)
    vcl(torch.zeros(9)).backward()
    assert (x.grad[:6] != 0).any()
    assert (x.grad[6:] == 0).all()


def test_invalid_options_and_inputs_are_rejected():
    x = torch.randn(8, 2, 6, 6)
    with pytest.raises(ValueError, match="got no example_inputs, expected a batch"):
        VarianceConstancy(network())
    with pytest.raises(
        ValueError, match="got a batch of 8 and subset size n = 5, expected a batch of at least 2n = 10"
    ):
        VarianceConstancy(network(), n=5, example_inputs=x)
    model = network()
    VarianceConstancy(model, n=4, example_inputs=x)
    with pytest.raises(ValueError, match="got a batch of 7 and subset size n = 4"):
        model(x[:7])
    model = nn.Sequential(nn.Conv2d(2, 3, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, 2))
    VarianceConstancy(model, n=2, example_inputs=x)
    with pytest.raises(
        ValueError, match=r"got an output of shape \(8, 3, 6, 6\) from layer '0', expected the same shape per sample"
    ):
        model(torch.randn(8, 2, 8, 8))
