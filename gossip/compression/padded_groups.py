"""Splits a vector into groups of equal size that never span two tensors, whose updates may differ a thousandfold."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor


class Chunk(NamedTuple):
    """Consecutive groups that are processed at once."""

    group_size: int
    groups: slice
    elements: slice
    runs: tuple[int, ...]  # lengths of the stretches of `elements` that are each padded to whole groups

    @property
    def _is_padded(self) -> bool:
        return self.runs[0] % self.group_size != 0

    def read(self, vector: Tensor, zeros: Sequence[Tensor]) -> Tensor:
        """Return the values as [groups, group size], without a copy if possible. `zeros[n]` has n elements."""
        values = vector[self.elements]
        if self._is_padded:
            pieces = zip(values.split_with_sizes(self.runs), self.runs, strict=True)
            values = torch.cat([piece for run, size in pieces for piece in (run, zeros[-size % self.group_size])])
        return values.view(-1, self.group_size)

    def write_back(self, vector: Tensor, groups: Tensor) -> None:
        """Store the changed result of `read`."""
        if self._is_padded:
            sizes = [size for run in self.runs for size in (run, -run % self.group_size)]
            torch.cat(groups.view(-1).split_with_sizes(sizes)[::2], out=vector[self.elements])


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
                yield Chunk(group_size, slice(first_group, group), slice(first_element, element), tuple(runs))
                first_group, first_element, runs = group, element, []
