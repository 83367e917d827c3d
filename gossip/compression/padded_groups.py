"""Splits a vector into groups of equal size that never span two tensors, whose updates may differ a thousandfold."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from gosgd.gossip.compression.arrays import Array, namespace


class Chunk(NamedTuple):
    """Consecutive groups that are processed at once."""

    groups: slice
    elements: slice
    runs: tuple[tuple[slice, slice, int], ...]  # a stretch of the vector, its place in the groups, its padding

    @property
    def is_padded(self) -> bool:
        return self.runs[0][2] > 0

    def pieces(self, vector: Array, zeros: Sequence[Array]) -> list[Array]:
        """Return the views whose concatenation is the groups. `zeros[n]` has n elements."""
        if not self.is_padded:
            return [vector[self.elements]]
        return [piece for source, _, padding in self.runs for piece in (vector[source], zeros[padding])]

    def store(self, vector: Array, values: Array) -> None:
        """Copy `values`, which begin with the concatenated `pieces`, back into the vector."""
        namespace(vector).concatenate([values[place] for _, place, _ in self.runs], out=vector[self.elements])


def _chunk(groups: slice, first_element: int, run_sizes: Sequence[int], group_size: int) -> Chunk:
    runs = []
    element, position = first_element, 0
    for size in run_sizes:
        padding = -size % group_size
        runs.append((slice(element, element + size), slice(position, position + size), padding))
        element += size
        position += size + padding
    return Chunk(groups, slice(first_element, element), tuple(runs))


def group_counts(tensor_sizes: Sequence[int], group_size: int) -> list[int]:
    return [-(-size // group_size) for size in tensor_sizes]


def split_into_chunks(tensor_sizes: Sequence[int], group_size: int, max_groups: int) -> Iterator[Chunk]:
    """Yield chunks of `max_groups` groups, and a last one with the rest."""
    runs: list[int] = []
    first_group = first_element = group = element = 0
    numel = sum(tensor_sizes)
    for remaining in tensor_sizes:
        while remaining:
            size = min(remaining, (first_group + max_groups - group) * group_size)
            if runs and runs[-1] % group_size == 0:
                runs[-1] += size
            else:
                runs.append(size)
            remaining -= size
            element += size
            group += -(-size // group_size)
            if group == first_group + max_groups or element == numel:
                yield _chunk(slice(first_group, group), first_element, runs, group_size)
                first_group, first_element, runs = group, element, []
