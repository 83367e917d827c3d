"""VECA: the variance of the eigenvalues of the activations' covariance (Ge et al. 2020)."""

from __future__ import annotations

from torch import Tensor

from gosgd.utils.errors import UserError


def veca(activations: Tensor) -> Tensor:
    """Var(eigenvalues of C) = ‖C‖²_F / D − (tr C / D)², where C is the covariance of the units over the samples.

    The covariance is unbiased (divided by K − 1), while the variance of the eigenvalues is divided by D.

    Args:
        activations: [K, D], K >= 2.

    Raises:
        UserError: there are fewer than two samples.
    """
    if activations.dim() != 2 or len(activations) < 2:
        raise UserError(
            f"got activations of shape {list(activations.shape)}, expected [samples, units] with at least 2 samples"
        )
    num_samples, num_units = activations.shape
    centred = activations - activations.mean(0)
    # ‖XᵀX‖_F = ‖XXᵀ‖_F, so the smaller matrix is sufficient.
    gram = centred.mT @ centred if num_units <= num_samples else centred @ centred.mT
    squared_norm, trace = (gram / (num_samples - 1)).square().sum(), gram.diagonal().sum() / (num_samples - 1)
    return squared_norm / num_units - (trace / num_units).square()
