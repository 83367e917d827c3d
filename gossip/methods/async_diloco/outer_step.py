"""The outer step: how a worker turns its progress d in a block into the update u that it compresses to a packet p.

With outer rate eta, momentum mu and error feedback gamma:

    plain rule:        m <- mu m + d,      u = e + eta (d + mu m),   e <- gamma (u - p)
    orthogonal rule
      hidden matrices: m <- mu m + O(d),   u = eta (O(d) + mu m) / c
      other tensors:                       u = e + d,                e <- gamma (u - p)

O(d) is the multiple of the orthogonal factor of d whose projection on d is d, but at most twice as long as d. So one
outer rate suits AdamW, whose progress has a few large singular values, and Muon, whose progress O hardly changes.
IsoLoCo (arXiv 2607.03011) orthogonalizes the mean of all workers. Here the sender does, so packets add up in any order.
A residual would delay these updates, so they have none. They are enlarged instead: a packet carries a share c of them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.methods.async_diloco.host_vector import HostVector
from gosgd.gossip.methods.async_diloco.packets import Matrix
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.hidden_matrices import hidden_weights
from gosgd.gossip.weights.orthogonalization import iteration_dtype, orthogonalize

_MOST_LENGTHENING = 2.0


class OuterRule(NamedTuple):
    """The options of the outer step for one packet."""

    lr: float = 1.0
    momentum: float = 0.0
    error_feedback: float = 1.0
    orthogonalize: bool = False


def matrices_of(flat: FlatParameters) -> list[Matrix]:
    """Return the hidden matrices in the vector of a model.

    A kernel has one row for each index of its first dimension. With `channels_last` the columns have another order,
    which does not change the result. Of a sharded matrix, each process has some rows, which count as a matrix.
    """
    hidden = hidden_weights(flat.model)
    places = zip(flat.parameter_starts, flat.parameter_shapes.items(), strict=True)
    matrices = [Matrix(start, shape[0], shape[1:].numel()) for start, (name, shape) in places if name in hidden]
    return [matrix for matrix in matrices if min(matrix.rows, matrix.columns) > 1]


class OuterStep:
    """The outer step of one block, with its momentum and residual in host memory.

    Args:
        block: its part of the parameters.
        matrices: of all blocks, in their order.
    """

    def __init__(self, block: slice, matrices: Sequence[Matrix], device: torch.device) -> None:
        self._length = block.stop - block.start
        self._device = device
        own = [matrix for matrix in matrices if block.start <= matrix.start < block.stop]
        self._matrices = [matrix._replace(start=matrix.start - block.start) for matrix in own]
        starts = [0, *(matrix.stop for matrix in self._matrices)]
        stops = [*(matrix.start for matrix in self._matrices), self._length]
        self._other_parts = [slice(start, stop) for start, stop in zip(starts, stops, strict=True) if start < stop]
        # Under the orthogonal rule a value has a momentum or a residual, never both. So one vector has them all.
        self._states = [HostVector(self._length, device)]

    @contextlib.contextmanager
    def applied_to(self, values: Tensor, rule: OuterRule, carried: float) -> Iterator[None]:
        """Turn the progress in `values` into the update. The body of the `with` must subtract the packet from them.

        Args:
            carried: c in the formula.
        """
        if rule.momentum and not rule.orthogonalize and len(self._states) == 1:
            self._states.append(HostVector(self._length, self._device))
        states = [state.fetch() for state in self._states]
        residual, momentum = states[0], states[-1]
        if rule.orthogonalize:
            for matrix in self._matrices:
                progress = matrix.of(values)
                make_orthogonal(progress)
                _accelerate(progress, matrix.of(momentum), rule.momentum, rule.lr / carried)
        else:
            _accelerate(values, momentum, rule.momentum, rule.lr)
        with_feedback = self._other_parts if rule.orthogonalize else [slice(None)]
        for part in with_feedback:
            values[part].add_(residual[part])
        yield
        for part in with_feedback:
            residual[part].copy_(_scale(values[part], rule.error_feedback))
        for state, changed in zip(self._states, states, strict=True):
            state.store(changed)

    def forget(self) -> None:
        """Set momentum and residual to 0."""
        for state in self._states:
            state.clear()


def make_orthogonal(progress: Tensor) -> None:
    """Replace d by O(d)."""
    tiny = torch.finfo(progress.dtype).tiny
    norm = torch.linalg.matrix_norm(progress)
    direction = progress.div_(norm.clamp(min=tiny))
    factor = orthogonalize(direction.to(iteration_dtype(progress.device))[None])[0].to(progress.dtype)
    factor.div_(torch.linalg.matrix_norm(factor).clamp(min=tiny))
    cosine = (factor * direction).sum()
    torch.mul(factor, norm / cosine.clamp(min=1 / _MOST_LENGTHENING), out=progress)


def _accelerate(progress: Tensor, state: Tensor, momentum: float, lr: float) -> None:
    """Apply Nesterov momentum and the outer rate in place."""
    if momentum:
        velocity = torch.add(progress, state, alpha=momentum)
        state.copy_(velocity)
        progress.add_(velocity, alpha=momentum)
    _scale(progress, lr)


def _scale(values: Tensor, factor: float) -> Tensor:
    """Multiply in place. The usual factor 1 needs no pass over the values."""
    return values if factor == 1 else values.mul_(factor)
