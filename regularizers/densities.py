"""Gaussian densities and mixtures of two Gaussians, fitted to each coordinate of a batch."""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torch.nn import functional

VARIANCE_FLOOR = 1e-6


def gaussian_log_density(z: Tensor, mean: Tensor, variance: Tensor) -> Tensor:
    """log N(z; mean, variance), elementwise with the usual broadcasting."""
    return -0.5 * ((z - mean).square() / variance + variance.log() + math.log(2 * math.pi))


def mixture_log_density(z: Tensor, alpha: Tensor, high: tuple[Tensor, Tensor], low: tuple[Tensor, Tensor]) -> Tensor:
    """Compute log(α N(z; μ₁, σ₁²) + (1 − α) N(z; μ₀, σ₀²)) with log-sum-exp (thesis, eq. 5.11).

    Args:
        z: [..., D].
        alpha: logits log(α / (1 − α)), [D].
        high: μ₁ and σ₁², [D] each.
        low: μ₀ and σ₀², [D] each.
    """
    mean, variance = (torch.stack(pair) for pair in zip(high, low, strict=True))
    log_weights = functional.logsigmoid(torch.stack([alpha, -alpha]))
    # Combine the small terms that do not depend on z first, to minimize the passes over the large tensor z.
    log_normalizers = log_weights - 0.5 * (2 * math.pi * variance).log()
    mode_log_probs = torch.addcmul(log_normalizers, _squared_distances(z.unsqueeze(-2), mean), -0.5 / variance)
    return torch.logaddexp(*mode_log_probs.unbind(-2))


def _squared_distances(z: Tensor, mean: Tensor) -> Tensor:
    """(z − mean)², with one kernel in the forward pass and one in the backward pass."""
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

    π = sigmoid(z), α = mean π; μ₁ and σ₁² are the π-weighted, μ₀ and σ₀² the (1 − π)-weighted moments.

    Args:
        z: samples, [N, D].
        mixture: whether q is a mixture of two Gaussians (thesis, eq. 5.11) or a single Gaussian.
        floor: minimum variance.

    Returns:
        Log density of each coordinate, [N, D] (thesis, eq. 5.10).
    """
    z_detached = z.detach()
    if not mixture:
        variance, mean = torch.var_mean(z_detached, 0, correction=0)
        return gaussian_log_density(z, mean, variance.clamp_min(floor))
    # sigmoid(−z) is more precise than 1 − sigmoid(z) if the lower mode is almost empty.
    responsibilities = torch.stack([z_detached, -z_detached], 1).sigmoid_()
    mode_weights, means, variances = _weighted_moments(z_detached.unsqueeze(1), responsibilities, floor)
    log_high, log_low = mode_weights.log()
    return mixture_log_density(z, log_high - log_low, (means[0], variances[0]), (means[1], variances[1]))
