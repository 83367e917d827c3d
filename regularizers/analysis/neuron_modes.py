"""Fits a mixture of two Gaussians to each neuron's activations to measure bimodality (Blot's thesis, figure 5.1)."""

from io import BytesIO
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.regularizers.densities import gaussian_log_density

EM_ITERATIONS = 40
_EPS = 1e-6
_GRID_POINTS = 256
_PLOT_COLUMNS = 6


class Modes(NamedTuple):
    """A mixture of two Gaussians per neuron. All tensors have shape [neurons]."""

    share: Tensor  # mixture weight of the Gaussian with the larger mean
    high: tuple[Tensor, Tensor]  # (mean, variance) of the Gaussian with the larger mean
    low: tuple[Tensor, Tensor]  # (mean, variance) of the Gaussian with the smaller mean

    @property
    def separation(self) -> Tensor:
        """Distance between the two means in pooled standard deviations (Ashman's D). Above 2 indicates bimodality."""
        (mean1, variance1), (mean0, variance0) = self.high, self.low
        return (mean1 - mean0).abs() / ((variance1 + variance0) / 2).sqrt()


def fit_modes(values: Tensor) -> Modes:
    """Fit a mixture of two Gaussians to each neuron by expectation-maximization.

    The activations are standardized first, so that the fit does not depend on their scale. For a neuron with a constant
    activation, both means equal that constant.

    Args:
        values: activations, [samples, neurons].
    """
    variance, mean = torch.var_mean(values.double(), 0, correction=0)
    scale = torch.where(variance > 0, variance, 1.0).sqrt()
    z = (values.double() - mean) / scale
    responsibility = torch.sigmoid(2 * z)
    for _ in range(EM_ITERATIONS):
        mix_weight = responsibility.mean(0).clamp(_EPS, 1 - _EPS)
        high, low = (_weighted_mean_var(z, weight) for weight in (responsibility, 1 - responsibility))
        log_odds = gaussian_log_density(z, *high) - gaussian_log_density(z, *low) + torch.logit(mix_weight)
        responsibility = torch.sigmoid(log_odds)
    needs_swap = high[0] < low[0]
    upper_mode, lower_mode = (
        [torch.where(needs_swap, b, a) for a, b in zip(mode, other, strict=True)]
        for mode, other in ((high, low), (low, high))
    )
    return Modes(
        torch.where(needs_swap, 1 - mix_weight, mix_weight),
        (upper_mode[0] * scale + mean, upper_mode[1] * scale.square()),
        (lower_mode[0] * scale + mean, lower_mode[1] * scale.square()),
    )


def _weighted_mean_var(z: Tensor, weight: Tensor) -> tuple[Tensor, Tensor]:
    total_weight = weight.sum(0).clamp_min(_EPS)
    mean = (weight * z).sum(0) / total_weight
    return mean, ((weight * (z - mean).square()).sum(0) / total_weight).clamp_min(_EPS)


def density(values: Tensor, grid: Tensor) -> Tensor:
    """Evaluate a Gaussian kernel density estimate of `values` [N] at `grid` [G], with Silverman's bandwidth."""
    q25, q75 = torch.quantile(values, torch.tensor([0.25, 0.75], dtype=values.dtype, device=values.device))
    spread = torch.minimum(values.std(), (q75 - q25) / 1.34)
    bandwidth = 0.9 * torch.where(spread > 0, spread, values.std()) * len(values) ** -0.2
    return gaussian_log_density(grid[:, None], values, bandwidth.square().clamp_min(_EPS**2)).exp().mean(1)


def evenly_spaced_neurons(order: Tensor, count: int) -> list[int]:
    """Rank the neurons by their score in `order`, and pick up to `count` of them, evenly from highest to lowest."""
    ranked_neurons = order.argsort(descending=True).tolist()
    count = min(count, len(ranked_neurons))
    return [ranked_neurons[index * (len(ranked_neurons) - 1) // max(1, count - 1)] for index in range(count)]


def plot_modes(layers: dict[str, Tensor], path: Path | BytesIO, title: str = "") -> None:
    """Plot the activation distributions of a few neurons per layer, each with its two fitted Gaussians.

    Args:
        layers: activations [N, D] by layer name.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(2.1 * _PLOT_COLUMNS, 1.75 * len(layers) + 0.9), layout="constrained")
    axes = figure.subplots(len(layers), _PLOT_COLUMNS, squeeze=False)
    for axes_row, (name, values) in zip(axes, layers.items(), strict=True):
        varying_units = values[:, values.std(0) > 0].double().cpu()
        modes = fit_modes(varying_units)
        for axis in axes_row:
            axis.set_yticks([])
            axis.tick_params(labelsize=7)
            axis.spines[["top", "left", "right"]].set_visible(False)
        axes_row[0].set_ylabel(name, fontsize=8)
        for axis, neuron in zip(axes_row, evenly_spaced_neurons(modes.separation, _PLOT_COLUMNS), strict=False):
            samples = varying_units[:, neuron]
            low, high = samples.quantile(0.001), samples.quantile(0.999)
            margin = 0.1 * (high - low)
            grid = torch.linspace(
                float(low - margin), float(high + margin), _GRID_POINTS, dtype=torch.double, device="cpu"
            )
            axis.fill_between(grid, density(samples[:5000], grid), color="tab:blue", alpha=0.3, lw=0)
            for mix_weight, mode, color in (
                (modes.share, modes.high, "tab:red"),
                (1 - modes.share, modes.low, "tab:green"),
            ):
                curve = mix_weight[neuron] * gaussian_log_density(grid, mode[0][neuron], mode[1][neuron]).exp()
                axis.plot(grid, curve, color=color, lw=1)
            axis.axvline(0, color="black", lw=0.5, ls=":")
            axis.set_ylim(0, 1.25 * float(density(samples[:5000], grid).max()))
            axis.set_title(f"D = {modes.separation[neuron]:.1f}", fontsize=7)
    figure.suptitle(
        f"{title}densities of single neurons (blue) and two Gaussians fitted to each; from left to right, neurons from"
        " the best to the\nworst separated, evenly spread. D = |μ₁ - μ₀| / √((σ₁² + σ₀²) / 2): above 2 the modes are"
        " apart",
        fontsize=8,
    )
    figure.savefig(path, format="png", dpi=130)
