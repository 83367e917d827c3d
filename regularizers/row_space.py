"""Computes an orthonormal basis of a weight matrix's row space, and provides a linear layer stored in SVD form."""

import torch
from torch import Tensor, nn
from torch.nn import functional

from gosgd.utils.errors import UserError

NEWTON_SCHULZ_STEPS = 5
"""Iterations to re-orthogonalize a matrix after an optimizer step. Few are needed, as it is still nearly orthogonal."""


@torch.no_grad()
def row_space(weight: Tensor) -> Tensor:
    """Return an orthonormal basis V of the row space of `weight`, so that V Vᵀ projects onto that space.

    Where possible, this decomposes W Wᵀ in float64, which is faster than an SVD but too imprecise for float64 weights.
    If `weight` is rank-deficient, V keeps its shape and the surplus columns are zero. On CUDA, the columns are then not
    orthonormal, but V Vᵀ is still the projection.

    Args:
        weight: the matrix W, [classes, features].

    Returns:
        V, of shape [features, min(classes, features)] and the dtype of `weight`.
    """
    num_classes, num_features = weight.shape
    # Rank tolerance as in numpy.linalg.matrix_rank. Half-precision eps is so large that the rank could come out as 0.
    rtol = max(num_classes, num_features) * torch.finfo(torch.promote_types(weight.dtype, torch.float32)).eps
    # Replace NaN, so that a diverged model yields a NaN loss rather than a linalg error. MPS lacks float64: use a CPU.
    weight64 = (weight.cpu() if weight.device.type == "mps" else weight).nan_to_num().double()
    if weight.is_cuda and weight.dtype != torch.float64:
        return _row_space_without_sync(weight64, rtol).to(weight)
    if weight.dtype == torch.float64 or num_classes > num_features:
        _, singular_values, basis = torch.linalg.svd(weight64, full_matrices=False)
        rank_mask = singular_values > rtol * singular_values[0]
        return torch.where(rank_mask[:, None], basis, 0.0).mT.to(weight).contiguous()
    eigenvalues, eigenvectors = torch.linalg.eigh(weight64 @ weight64.mT)
    rank_mask = eigenvalues > rtol**2 * eigenvalues[-1]
    scale = torch.where(rank_mask, eigenvalues.clamp_min(torch.finfo(torch.float64).tiny).rsqrt(), 0.0)
    row_basis: Tensor = weight64.mT @ (eigenvectors * scale)
    return row_basis.to(weight)


def _row_space_without_sync(weight: Tensor, rtol: float) -> Tensor:
    """Compute a row-space basis by Cholesky factorization, because `eigh` and `svd` would force a GPU sync.

    With W Wᵀ + εI = L Lᵀ, each singular value σ of W becomes σ / sqrt(σ² + ε) in L⁻¹ W, which is near 1 unless σ is
    negligible. Two iterations of s -> (5s³ − 3s⁵) / 2 push these values to 0 or 1, except where σ² is close to ε.
    """
    is_wide = len(weight) <= weight.shape[1]
    gram = weight @ weight.mT if is_wide else weight.mT @ weight
    epsilon = (rtol**2 * torch.linalg.vector_norm(gram)).clamp_min(torch.finfo(gram.dtype).tiny)
    identity = torch.eye(len(gram), dtype=gram.dtype, device=gram.device)
    cholesky_factor, _ = torch.linalg.cholesky_ex(torch.addcmul(gram, epsilon, identity))
    rows: Tensor = torch.linalg.solve_triangular(cholesky_factor, weight if is_wide else gram, upper=False)
    if not is_wide:  # a second solve gives (Wᵀ W + εI)⁻¹ Wᵀ W, which approximates the row-space projection
        rows = torch.linalg.solve_triangular(cholesky_factor.mT, rows, upper=True)
    for _ in range(2):
        row_gram = rows @ rows.mT
        rows = torch.addmm(row_gram, row_gram, row_gram, beta=2.5, alpha=-1.5) @ rows
    return rows.mT


@torch.no_grad()
def orthogonalize(matrix: Tensor) -> Tensor:
    """Nearest matrix with orthonormal columns, by Newton-Schulz iterations instead of an SVD.

    Args:
        matrix: a tall or square matrix of full rank. The result is accurate only if it is already nearly orthonormal.
    """
    gram = matrix.mT @ matrix
    # Scale the eigenvalues to at most 1, so that the iteration converges. The largest absolute row sum bounds them.
    matrix = matrix / gram.abs().sum(1).max().clamp_min(1).sqrt()
    eye = torch.eye(matrix.shape[1], dtype=matrix.dtype, device=matrix.device)
    for _ in range(NEWTON_SCHULZ_STEPS):
        matrix = matrix @ (1.5 * eye - 0.5 * (matrix.mT @ matrix))
    return matrix


class FactoredLinear(nn.Linear):
    """A linear layer stored in SVD form, U diag(s) Vᵀ, which saves the REVE regularizer a decomposition per step.

    U and V are orthogonalized before each forward pass in training (Blot's thesis, chapter 6). The layer starts with
    the weights of `linear`, and has C² + C more parameters.

    Args:
        linear: the layer to replace, with D inputs and C <= D outputs.

    Raises:
        UserError: the layer has more outputs than inputs.
    """

    def __init__(self, linear: nn.Linear) -> None:
        nn.Module.__init__(self)  # skip nn.Linear.__init__, which would create a weight parameter
        if linear.out_features > linear.in_features:
            raise UserError(
                f"got a classifier of {linear.in_features} inputs and {linear.out_features} outputs, expected at least"
                " as many inputs as outputs for a FactoredLinear layer; use a plain nn.Linear"
            )
        self.in_features, self.out_features = linear.in_features, linear.out_features
        left, scale, right = torch.linalg.svd(linear.weight.detach(), full_matrices=False)
        self.left = nn.Parameter(left.contiguous())  # left singular vectors U
        self.scale = nn.Parameter(scale.contiguous())  # singular values s
        self.right = nn.Parameter(right.mT.contiguous())  # right singular vectors V
        self.bias = linear.bias

    @property
    def weight(self) -> Tensor:  # type: ignore[override]
        """The weight matrix [out_features, in_features], reconstructed from its SVD factors."""
        return (self.left * self.scale) @ self.right.mT

    @torch.no_grad()
    def project(self) -> None:
        """Orthogonalize U and V in place, unless they are frozen.

        Writing to `.data` bypasses autograd's version check. Otherwise a second forward pass, which changes the factors
        only by rounding errors, would invalidate the tensors that the first pass saved for backward.
        """
        # Avoid autocast and TF32 (by using float64 on GPUs): rounding the stored weights would erase small updates.
        with torch.autocast(self.left.device.type, enabled=False):
            for factor in (self.left, self.right):
                if factor.requires_grad:
                    factor.data.copy_(orthogonalize(factor.double() if factor.is_cuda else factor))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.project()
        return functional.linear(x, self.weight, self.bias)
