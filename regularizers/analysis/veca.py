"""VECA: the variance of the eigenvalues of the activations' covariance (Ge et al. 2020)."""

from torch import Tensor

from gosgd.utils.errors import UserError


def veca(activations: Tensor) -> Tensor:
    """Return the variance of the eigenvalues of the activations' unbiased covariance matrix C.

    It is computed without an eigendecomposition, as ‖C‖²_F / D − (tr C / D)².

    Args:
        activations: [samples, D], with at least two samples.

    Raises:
        UserError: there are fewer than two samples.
    """
    if activations.dim() != 2 or len(activations) < 2:
        raise UserError(
            f"got activations of shape {list(activations.shape)}, expected [samples, units] with at least 2 samples"
        )
    num_samples, num_units = activations.shape
    centred = activations - activations.mean(0)
    # XᵀX and XXᵀ have the same Frobenius norm and trace, so compute whichever is smaller.
    gram = centred.mT @ centred if num_units <= num_samples else centred @ centred.mT
    squared_norm, trace = (gram / (num_samples - 1)).square().sum(), gram.diagonal().sum() / (num_samples - 1)
    return squared_norm / num_units - (trace / num_units).square()
