"""Locates the matrices that the outer optimizer orthogonalizes in the flat vector."""

from collections.abc import Iterator

from torch import Tensor

from gosgd.gossip.methods.async_diloco.packets import Matrix
from gosgd.gossip.weights.declared_layers import hidden_weights
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.hidden_matrices import HiddenMatrices


def declared_matrices(flat: FlatParameters) -> list[Matrix]:
    """Locate the weights that are probably hidden, before any forward pass. The blocks are cut between them."""
    hidden_names = hidden_weights(flat.model)
    layout = zip(flat.parameter_starts, flat.parameter_shapes.items(), strict=True)
    matrices = [Matrix(start, shape[0], shape[1:].numel()) for start, (name, shape) in layout if name in hidden_names]
    return [matrix for matrix in matrices if min(matrix.rows, matrix.columns) > 1]


class ObservedMatrices:
    """Follows the roles that a worker's forward passes show. Each sender orthogonalizes, so workers need not agree."""

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        exchanged = {info.whole for info in flat.tensors}
        self._selections = [
            HiddenMatrices(model, include=set(), exclude=set[Tensor](model.parameters()) - exchanged, prefix=None)
            for model in flat.modules
        ]
        self._revisions: list[int] | None = None
        for selection in self._selections:
            selection.watch(exchanged)

    def close(self) -> None:
        for selection in self._selections:
            selection.close()

    def after_step(self) -> list[Matrix] | None:
        """Return the matrices in the order of the vector, or None if they are the same as after the last step."""
        for selection in self._selections:
            selection.update()
        revisions, self._revisions = self._revisions, [selection.revision for selection in self._selections]
        if revisions == self._revisions:
            return None
        return [matrix for matrix in self._locate() if min(matrix.rows, matrix.columns) > 1]

    def _locate(self) -> Iterator[Matrix]:
        """Kernels are flattened after their first dimension, and `channels_last` only permutes their columns.

        With sharding, each process treats its local rows as a separate matrix.
        """
        selections = {weight: selection for selection in self._selections for weight in selection.selected}
        for info, start in zip(self._flat.tensors, self._flat.parameter_starts, strict=False):
            if (selection := selections.get(info.whole)) is not None:
                shape, (_, columns) = info.padded_shape, selection.matrix_shape(info.whole)
                rows = shape[0] if info.whole in selection.kernels else shape[-2]
                for offset in range(0, shape.numel(), max(1, rows * columns)):
                    yield Matrix(start + offset, rows, columns)
