"""Log densities of a Gaussian or a two-Gaussian mixture, fitted independently to each feature of a batch."""

import math

import torch
from torch import Tensor
from torch.nn import functional

VARIANCE_FLOOR = 1e-6


def gaussian_log_density(z: Tensor, mean: Tensor, variance: Tensor) -> Tensor:
    """log N(z; mean, variance), elementwise with the usual broadcasting."""
    return -0.5 * ((z - mean).square() / variance + variance.log() + math.log(2 * math.pi))


def mixture_log_density(z: Tensor, alpha: Tensor, high: tuple[Tensor, Tensor], low: tuple[Tensor, Tensor]) -> Tensor:
    """Return the log density of the mixture α N(μ₁, σ₁²) + (1 − α) N(μ₀, σ₀²) (Blot's thesis, eq. 5.11).

    Args:
        z: points at which to evaluate the density, [..., features].
        alpha: logit of the mixture weight α, [features].
        high: mean μ₁ and variance σ₁², [features] each.
        low: mean μ₀ and variance σ₀², [features] each.
    """
    mean, variance = (torch.stack(pair) for pair in zip(high, low, strict=True))
    log_weights = functional.logsigmoid(torch.stack([alpha, -alpha]))
    # Combine the small terms that do not depend on z first, to minimize the passes over the large tensor z.
    log_normalizers = log_weights - 0.5 * (2 * math.pi * variance).log()
    mode_log_probs = torch.addcmul(log_normalizers, _squared_distances(z.unsqueeze(-2), mean), -0.5 / variance)
    return torch.logaddexp(*mode_log_probs.unbind(-2))


def _squared_distances(z: Tensor, mean: Tensor) -> Tensor:
    """Compute (z − mean)² with `mse_loss`, which fuses the subtraction and the square into one kernel."""
    z, mean = torch.broadcast_tensors(z, mean)  # type: ignore[no-untyped-call]
    return functional.mse_loss(z, mean, reduction="none")


def _weighted_moments(z: Tensor, weights: Tensor, floor: float) -> tuple[Tensor, Tensor, Tensor]:
    """Sum of the weights, weighted mean and biased variance over the first dimension of z [N, ...]."""
    total_weight = weights.sum(0).clamp_min(torch.finfo(z.dtype).tiny)
    mean = (weights * z).sum(0) / total_weight
    variance = _squared_distances(z, mean).mul_(weights).sum(0) / total_weight
    return total_weight, mean, variance.clamp_min(floor)


def log_density(z: Tensor, mixture: bool = True, floor: float = VARIANCE_FLOOR) -> Tensor:
    """Fit a density q to the samples, and return log q(z). No gradient flows through the fitted parameters.

    The mixture is fitted in one step: each value belongs to the upper Gaussian with probability sigmoid(z), and to the
    lower Gaussian otherwise (Blot's thesis, eqs. 5.10 and 5.11).

    Args:
        z: [samples, features]. Each feature is fitted separately, and the result has the same shape.
        mixture: whether q is a mixture of two Gaussians or a single Gaussian.
        floor: minimum variance.
    """
    z_detached = z.detach()
    if not mixture:
        variance, mean = torch.var_mean(z_detached, 0, correction=0)
        return gaussian_log_density(z, mean, variance.clamp_min(floor))
    # Use sigmoid(−z) instead of 1 − sigmoid(z), which rounds to 0 for large z.
    responsibilities = torch.stack([z_detached, -z_detached], 1).sigmoid_()
    mode_weights, means, variances = _weighted_moments(z_detached.unsqueeze(1), responsibilities, floor)
    log_high, log_low = mode_weights.log()
    return mixture_log_density(z, log_high - log_low, (means[0], variances[0]), (means[1], variances[1]))
