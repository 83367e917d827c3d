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
    """log(α N(z; μ₁, σ₁²) + (1 − α) N(z; μ₀, σ₀²)) by log-sum-exp (5.11).

    Args:
        z: [..., D].
        alpha: logits log(α / (1 − α)), [D].
        high: μ₁ and σ₁², [D] each.
        low: μ₀ and σ₀², [D] each.
    """
    mean, variance = (torch.stack(pair) for pair in zip(high, low, strict=True))
    log_weights = functional.logsigmoid(torch.stack([alpha, -alpha]))
    # The terms that do not depend on z are combined first, because each pass over z costs far more than they do.
    peaks = log_weights - 0.5 * (2 * math.pi * variance).log()
    log_modes = torch.addcmul(peaks, _squared_distances(z.unsqueeze(-2), mean), -0.5 / variance)
    return torch.logaddexp(*log_modes.unbind(-2))


def _squared_distances(z: Tensor, mean: Tensor) -> Tensor:
    """(z − mean)², with one kernel in the forward pass and one in the backward pass."""
    z, mean = torch.broadcast_tensors(z, mean)  # type: ignore[no-untyped-call]
    return functional.mse_loss(z, mean, reduction="none")


def _weighted_moments(z: Tensor, share: Tensor, floor: float) -> tuple[Tensor, Tensor, Tensor]:
    """Sum of the weights, weighted mean and biased variance over the first dimension of z [N, ...]."""
    total = share.sum(0).clamp_min(torch.finfo(z.dtype).tiny)
    mean = (share * z).sum(0) / total
    variance = _squared_distances(z, mean).mul_(share).sum(0) / total
    return total, mean, variance.clamp_min(floor)


def log_density(z: Tensor, mixture: bool = True, floor: float = VARIANCE_FLOOR) -> Tensor:
    """log q(z) of samples under a density that is fitted to them; the fit has no gradient.

    π = sigmoid(z), α = mean π; μ₁ and σ₁² are the π-weighted, μ₀ and σ₀² the (1 − π)-weighted moments.

    Args:
        z: samples, [N, D].
        mixture: whether q is a mixture of two Gaussians (5.11) or a single one.
        floor: smallest variance.

    Returns:
        [N, D], one term for each coordinate (5.10).
    """
    fixed = z.detach()
    if not mixture:
        variance, mean = torch.var_mean(fixed, 0, correction=0)
        return gaussian_log_density(z, mean, variance.clamp_min(floor))
    # sigmoid(−z) is more precise than 1 − sigmoid(z) if the lower mode is almost empty.
    shares = torch.stack([fixed, -fixed], 1).sigmoid_()
    totals, means, variances = _weighted_moments(fixed.unsqueeze(1), shares, floor)
    above, below = totals.log()
    return mixture_log_density(z, above - below, (means[0], variances[0]), (means[1], variances[1]))
