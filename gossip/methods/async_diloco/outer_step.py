"""The outer optimizer, which turns a block's pseudo-gradient d into the update u that is compressed into a packet p.

With outer learning rate eta, momentum mu and error feedback gamma:

    plain rule:        m <- mu m + d,      u = e + eta (d + mu m),   e <- gamma (u - p)
    orthogonal rule
      hidden matrices: m <- mu m + O(d),   u = eta (O(d) + mu m) / c
      other tensors:                       u = e + d,                e <- gamma (u - p)

O(d) is the orthogonal factor of d, scaled so that its projection onto d equals d, with its norm capped at twice that of
d. One outer learning rate then suits both AdamW (a few large singular values) and Muon (already nearly orthogonal).
IsoLoCo (arXiv 2607.03011) orthogonalizes the mean over workers. Here each sender orthogonalizes, so packets commute.
Error feedback would delay these updates, so they are instead divided by c, the fraction that survives compression.
"""

import contextlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.methods.async_diloco.host_vector import HostVector
from gosgd.gossip.methods.async_diloco.packets import Matrix
from gosgd.gossip.weights.orthogonalization import make_orthogonal


class OuterRule(NamedTuple):
    """Hyperparameters of one outer optimizer step."""

    lr: float = 1.0
    momentum: float = 0.0
    error_feedback: float = 1.0
    orthogonalize: bool = False


class OuterStep:
    """DiLoCo's outer optimizer for one slice of the weights. Momentum and error feedback are kept in host memory.

    Args:
        block: the slice of the flattened parameters that this optimizer updates.
        matrices: locations of all hidden-layer weight matrices in the flattened parameters, sorted by offset.
        untrained: a live view of the spans of the flattened parameters that are only averaged, with u = e + d.
    """

    def __init__(
        self, block: slice, matrices: Sequence[Matrix], device: torch.device, untrained: Collection[slice] = ()
    ) -> None:
        self._start, self._untrained = block.start, untrained
        self._length = block.stop - block.start
        self._device = device
        self.select(matrices)
        # With orthogonalization, one buffer holds both the matrices' momentum and the other tensors' error feedback.
        self._host_states = [HostVector(self._length, device)]

    def select(self, matrices: Sequence[Matrix]) -> None:
        """Orthogonalize these matrices from now on. Of one that the block cuts, take the whole rows inside it."""
        self._matrices = []
        for start, rows, columns in matrices:
            offset = start - self._start
            first, stop = max(0, -(offset // columns)), min(rows, (self._length - offset) // columns)
            if first < stop:
                self._matrices.append(Matrix(offset + first * columns, stop - first, columns))

    @contextlib.contextmanager
    def applied_to(self, values: Tensor, rule: OuterRule, retained_fraction: float) -> Iterator[None]:
        """Turn the pseudo-gradient `values` into the outer update in place.

        The `with` body must compress the update and leave the compression error in `values`, for error feedback.

        Args:
            retained_fraction: expected factor by which quantization shrinks an update. Orthogonalized updates are
                divided by it to compensate.
        """
        if rule.momentum and not rule.orthogonalize and len(self._host_states) == 1:
            self._host_states.append(HostVector(self._length, self._device))
        states = [state.fetch() for state in self._host_states]
        residual, momentum = states[0], states[-1]
        untrained = [slice(span.start - self._start, span.stop - self._start) for span in self._untrained]
        matrices = [one for one in self._matrices if not any(span.start <= one.start < span.stop for span in untrained)]
        if rule.orthogonalize:
            for matrix in matrices:
                pseudo_grad = matrix.of(values)
                make_orthogonal(pseudo_grad[None])
                _apply_nesterov(pseudo_grad, matrix.of(momentum), rule.momentum, rule.lr / retained_fraction)
        else:
            for span in self._gaps(untrained):
                _apply_nesterov(values[span], momentum[span], rule.momentum, rule.lr)
        feedback_slices = [*self._gaps(matrices if rule.orthogonalize else ())]
        for span in feedback_slices:
            values[span].add_(residual[span])
        yield
        for span in feedback_slices:
            residual[span].copy_(_scale(values[span], rule.error_feedback))
        for state, device_state in zip(self._host_states, states, strict=True):
            state.store(device_state)

    def _gaps(self, spans: Iterable[slice | Matrix]) -> Iterator[slice]:
        """Yield the parts of the block outside the sorted `spans`, which may extend beyond it."""
        start = 0
        for span in (*spans, slice(self._length, self._length)):
            if start < min(span.start, self._length):
                yield slice(start, span.start)
            start = max(start, span.stop)

    def state(self) -> list[Tensor]:
        return [state.fetch().cpu() for state in self._host_states]

    def load_state(self, vectors: Sequence[Tensor]) -> None:
        self._host_states = [HostVector(self._length, self._device) for _ in vectors]
        for state, vector in zip(self._host_states, vectors, strict=True):
            state.store(vector)

    def reset_state(self) -> None:
        for state in self._host_states:
            state.clear()


def _apply_nesterov(pseudo_grad: Tensor, momentum_buffer: Tensor, momentum: float, lr: float) -> None:
    if momentum:
        velocity = torch.add(pseudo_grad, momentum_buffer, alpha=momentum)
        momentum_buffer.copy_(velocity)
        pseudo_grad.add_(velocity, alpha=momentum)
    _scale(pseudo_grad, lr)


def _scale(values: Tensor, factor: float) -> Tensor:
    """Multiply in place, skipping the common case of a factor of 1."""
    return values if factor == 1 else values.mul_(factor)
