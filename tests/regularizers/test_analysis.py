"""Analysis of layers, compared with NumPy and known results."""

import math
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import nn

from gosgd.regularizers import Edm
from gosgd.regularizers.analysis.binary_activations import BinaryActivation, binarize, fine_tune, positive_means, relus
from gosgd.regularizers.analysis.collect_activations import collect, flatten_positions
from gosgd.regularizers.analysis.information_plane import InformationPlane, plot_plane
from gosgd.regularizers.analysis.neuron_modes import density, evenly_spaced_neurons, fit_modes, plot_modes
from gosgd.regularizers.analysis.veca import veca
from gosgd.regularizers.edm import edm_loss, group_means


@pytest.mark.parametrize("shape", [(30, 8), (6, 20), (2, 1)])
def test_veca_metric_equals_variance_of_activation_covariance_eigenvalues(shape):
    activations = np.random.default_rng(0).normal(size=shape) * np.arange(1, shape[1] + 1)
    eigenvalues = np.linalg.eigvalsh(np.atleast_2d(np.cov(activations, rowvar=False, ddof=1)))
    assert veca(torch.tensor(activations)).item() == pytest.approx(eigenvalues.var(ddof=0), rel=1e-10, abs=1e-12)
    with pytest.raises(ValueError, match=r"shape \[1, 3\], expected \[samples, units\] with at least 2 samples"):
        veca(torch.zeros(1, 3))


def edm_by_hand(activations, groups):
    means = np.stack([part.mean(1) for part in np.array_split(activations, groups, axis=1)])
    covariance = np.cov(means, ddof=1)
    return sum(covariance[i, j] ** 2 for i in range(groups) for j in range(groups) if i != j) / 2


def test_edm_regularizer_penalizes_covariance_between_neuron_groups():
    activations = np.random.default_rng(0).normal(size=(9, 7))
    x = torch.tensor(activations, requires_grad=True)
    assert edm_loss(group_means(x, 3)).item() == pytest.approx(edm_by_hand(activations, 3), rel=1e-10)
    assert torch.autograd.gradcheck(lambda x: edm_loss(group_means(x, 3)), x)
    slope = np.array(
        [
            (edm_by_hand(activations + step, 3) - edm_by_hand(activations - step, 3)) / 2e-6
            for step in 1e-6 * np.eye(63).reshape(63, 9, 7)
        ]
    )
    edm_loss(group_means(x, 3)).backward()
    np.testing.assert_allclose(x.grad.flatten().numpy(), slope, atol=1e-7)
    apart = torch.tensor([[1.0, 0], [-1, 0], [0, 1], [0, -1]])
    assert edm_loss(apart) == 0


class Tokens(nn.Module):
    """A model that applies a linear layer to each token of a sequence."""

    def __init__(self):
        super().__init__()
        self.layer, self.head = nn.Linear(3, 4), nn.Linear(4, 2)

    def forward(self, x):
        return self.head(self.layer(x).relu().mean(1))


def test_linear_layer_tokens_are_treated_as_samples():
    torch.manual_seed(0)
    model, x = Tokens().double(), torch.randn(5, 6, 3, dtype=torch.double)
    flat = model.layer(x).detach().reshape(30, 4)
    edm = Edm(model, weight=1.0, groups=2)
    model(x)
    assert edm(torch.zeros(5, dtype=torch.long)).item() == pytest.approx(edm_by_hand(flat.numpy(), 2), rel=1e-10)
    found = collect(model, {"layer": model.layer}, [(x, torch.zeros(5))], most=1000)["layer"]
    assert torch.equal(found, flat)


def test_edm_regularizer_treats_pixels_as_samples_and_skips_layers_with_too_few_neurons():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(4 * 9, 3), nn.ReLU(), nn.Linear(3, 2))
    edm = Edm(model.double(), weight=0.5, groups=4)
    assert list(edm.layers) == ["0"]
    x = torch.randn(5, 1, 5, 5, dtype=torch.double)
    flat = flatten_positions(model[0](x).detach()).numpy()
    model(x)
    assert edm(torch.zeros(5, dtype=torch.long)).item() == pytest.approx(0.5 * edm_by_hand(flat, 4), rel=1e-10)
    model.eval()
    model(x)
    assert edm(torch.zeros(5, dtype=torch.long)) == 0
    with pytest.raises(
        ValueError, match=r"got groups=5, but every layer has fewer units than that: 0 \(4 units\), 3 \(3 units\)"
    ):
        Edm(model, groups=5)
    with pytest.raises(ValueError, match="groups: got 1"):
        Edm(model, groups=1)
    alone = Edm(model.train(), groups=3, layers=["3"])
    model(x[:1])
    with pytest.raises(ValueError, match="got a batch of 1 sample in layer '3', expected at least 2"):
        alone(torch.zeros(1, dtype=torch.long))


def test_fitted_density_distinguishes_bimodal_from_unimodal_activations():
    generator = torch.Generator().manual_seed(0)
    upper = torch.rand(4000, generator=generator) < 0.3
    two = torch.where(upper, 3.0, -1.0) + 0.5 * torch.randn(4000, generator=generator)
    one = torch.randn(4000, generator=generator)
    modes = fit_modes(torch.stack([10 * two, one, torch.full((4000,), 2.0)], 1))
    assert modes.share[0] == pytest.approx(0.3, abs=0.02)
    assert modes.high[0][0] == pytest.approx(30, abs=0.5) and modes.low[0][0] == pytest.approx(-10, abs=0.5)
    assert modes.high[1][0] == pytest.approx(25, abs=2)
    assert modes.separation[0] == pytest.approx(8, abs=0.3)
    assert modes.separation[1] < 2 and modes.separation[2] == 0


def test_density_estimate_integrates_to_one_and_matches_gaussian():
    values = torch.randn(3000, generator=torch.Generator().manual_seed(0), dtype=torch.double)
    grid = torch.linspace(-6, 6, 601, dtype=torch.double)
    found = density(values, grid)
    assert found.sum() * 0.02 == pytest.approx(1, abs=1e-3)
    assert found[300] == pytest.approx(1 / math.sqrt(2 * math.pi), abs=0.03)


def test_selected_neurons_are_evenly_spaced_in_score_order():
    assert evenly_spaced_neurons(torch.tensor([3.0, 1, 2, 5, 4]), 3) == [3, 0, 1]
    assert evenly_spaced_neurons(torch.tensor([1.0, 2]), 6) == [1, 0]
    assert evenly_spaced_neurons(torch.tensor([1.0]), 1) == [0]


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 16), nn.ReLU(), nn.Linear(16, 2))


def points(count=400):
    x = torch.randn(count, 2, generator=torch.Generator().manual_seed(0))
    return x, (x.sum(1) > 0).long()


def accuracy(model, x, y):
    return (model(x).argmax(1) == y).float().mean().item()


def test_binary_activation_outputs_zero_or_per_neuron_constant():
    y = torch.tensor([[0.5, -1.0], [2.0, 3.0]])
    binary = BinaryActivation(torch.tensor([1.0, 1.5]))
    assert binary(y).tolist() == [[0, 0], [1, 1.5]]
    maps = y[:, :, None, None].expand(-1, -1, 2, 2)
    assert torch.equal(binary(maps), binary(y)[:, :, None, None].expand(-1, -1, 2, 2))


def test_binarization_threshold_is_mean_of_positive_activations():
    x = torch.tensor([[1.0, -1.0, 2.0], [3.0, -2.0, 4.0], [-5.0, 0.0, 6.0], [-7.0, -3.0, 8.0]])
    model = nn.Sequential(nn.ReLU())
    assert positive_means(model, "0", [(x[:1], None), (x[1:], None)]).tolist() == [2, 0, 5]
    assert positive_means(model, "0", [(x.mT[None], None)]).tolist() == [2, 0, 5], "positions count as samples"


def test_binarized_model_is_accurate_after_fine_tuning_later_layers():
    model, (x, y) = network(), points()
    batches = [(x[at : at + 50], y[at : at + 50]) for at in range(0, 400, 50)]
    fine_tune(model, list(model.parameters()), batches * 20, lr=1e-2)
    assert accuracy(model, x, y) > 0.95
    y_of_layer = model[:3](x)
    expected = y_of_layer.relu().sum(0) / (y_of_layer > 0).sum(0).clamp_min(1)
    assert torch.allclose(positive_means(model, "3", batches), expected, atol=1e-6)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    changed, later = binarize(model, "1", batches)
    assert [tuple(p.shape) for p in later] == [(16, 16), (16,), (2, 16), (2,)]
    assert isinstance(changed[1], BinaryActivation)
    fine_tune(changed, later, batches * 10, lr=1e-2)
    assert accuracy(changed, x, y) > 0.85
    assert torch.equal(changed[0].weight, model[0].weight) and not torch.equal(changed[2].weight, model[2].weight)
    assert all(torch.equal(value, before[name]) for name, value in model.state_dict().items())
    with pytest.raises(ValueError, match=r"without nn\.ReLU modules \(it has Linear, Tanh\)"):
        relus(nn.Sequential(nn.Linear(2, 2), nn.Tanh()))


class Output(NamedTuple):
    logits: torch.Tensor


class Named(nn.Module):
    """A model that returns an object with a `logits` field, as transformers models do."""

    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, x):
        return Output(self.model(x))


def test_fine_tune_updates_model_whose_output_has_logits_field():
    model, batch = network(), points(50)
    before = model[0].weight.detach().clone()
    fine_tune(Named(model), list(model.parameters()), [batch])
    assert not torch.equal(model[0].weight, before)


def test_activations_are_collected_in_eval_mode_at_evenly_spaced_spatial_positions():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(1, 2, 1), nn.Dropout(), nn.Flatten(), nn.Linear(18, 3))
    x = torch.randn(4, 1, 3, 3)
    batches = [(x[:3], torch.zeros(3)), (x[3:], torch.zeros(1))]
    found = collect(model, {"0": model[0], "3": model[3]}, batches, most=12)
    model.eval()
    assert torch.allclose(found["0"], model[0](x).flatten(2)[:, :, [0, 3, 6]].mT.flatten(0, 1))
    assert torch.allclose(found["3"], model(x)) and flatten_positions(x).shape == (36, 1)


@pytest.mark.slow
def test_information_plane_separates_informative_from_uninformative_layer():
    model, (x, y) = network(), points(800)
    with torch.no_grad():
        model[0].weight.copy_(torch.ones(16, 2))
        model[2].weight.zero_()
    plane = InformationPlane(model, {"0": model[0], "2": model[2]}, x, y, classes=2, steps=150)
    kept, forgot = plane.measure(0)
    assert 0.3 < kept.about_label <= math.log(2) + 0.05 and kept.about_input > 0.5
    assert forgot.about_label < 0.05 and forgot.about_input < 0.05
    assert [point.layer for point in plane.points] == ["0", "2"]
    with pytest.raises(ValueError, match="got 3 samples, expected at least 4"):
        InformationPlane(model, {"0": model[0]}, x[:3], y[:3], classes=2)


@pytest.mark.slow
def test_plot_functions_write_png_files(tmp_path):
    torch.manual_seed(0)
    plot_modes(
        {
            "one": torch.randn(50, 3),
            "other": torch.zeros(50, 8).index_fill_(1, torch.tensor([2]), 1.0) + torch.randn(50, 8),
        },
        tmp_path / "modes.png",
    )
    model, (x, y) = network(), points(40)
    plane = InformationPlane(model, {"0": model[0]}, x, y, classes=2, steps=2)
    plane.measure(0)
    plane.measure(5)
    plot_plane(plane.points, tmp_path / "plane.png", 2)
    for name in ("modes.png", "plane.png"):
        assert (tmp_path / name).read_bytes().startswith(b"\x89PNG")
