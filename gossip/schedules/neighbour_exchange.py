"""Computes W <- K W with point-to-point messages of torch.distributed."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.weight_means import mean_by_shares, summation_dtype

BUFFER_BYTES = 2**24


class NeighbourExchange:
    """Sends and mixes the weights chunk by chunk. The chunks of all neighbours share one buffer of a fixed size.

    Args:
        rows: the vectors [D] of this worker, by their rows in K. Rank 0 may also have w~ in row 0.
    """

    def __init__(self, rows: Mapping[int, Tensor], rank: int, workers: int) -> None:
        self._rows, self._rank = rows, rank
        own = rows[rank + 1]
        self._device, self._dimension = own.device, len(own)
        by_gloo = dist.is_initialized() and dist.get_backend() == "gloo"
        self._wire = torch.device("cpu") if by_gloo else own.device  # gloo cannot send from GPU memory
        size = min(BUFFER_BYTES // own.element_size(), len(own) * workers)
        self._received = torch.empty(size, dtype=own.dtype, device=self._wire)
        self._sums_in_own_dtype = summation_dtype(own.dtype) == own.dtype

    def mix(self, move: Mix) -> int:
        """Apply a row-stochastic K [M + 1, M + 1] together with the other workers. Return the vectors sent."""
        readers, sources = move.messages
        readers = readers - 1  # ranks instead of rows
        incoming = sources[readers == self._rank].tolist()
        outgoing = {row: readers[sources == row].tolist() for row in sorted(self._rows)}
        # A sender and its readers must cut the vector alike, so the reader with the most neighbours decides.
        chunk = len(self._received) // int(np.bincount(readers).max(initial=1))
        for start in range(0, self._dimension, chunk):
            own = {row: vector[start : start + chunk] for row, vector in self._rows.items()}
            self._combine(move, own, self._transfer(own, outgoing, incoming))
        return sum(map(len, outgoing.values()))

    def _transfer(
        self, own: dict[int, Tensor], outgoing: dict[int, list[int]], incoming: list[int]
    ) -> dict[int, Tensor]:
        """Send the own chunks to their readers, and return those of the `incoming` rows."""
        length = len(own[self._rank + 1])
        slots = self._received[: len(incoming) * length].view(len(incoming), length)
        # NCCL ignores tags. It matches the two rows of rank 0 by their order, which is ascending on both sides.
        operations = [
            dist.P2POp(dist.irecv, slot, max(row - 1, 0), tag=row) for row, slot in zip(incoming, slots, strict=True)
        ]
        for row, readers in outgoing.items():
            if readers:
                sent = own[row].to(self._wire)
                operations += [dist.P2POp(dist.isend, sent, reader, tag=row) for reader in readers]
        for work in dist.batch_isend_irecv(operations) if operations else []:
            work.wait()
        return dict(zip(incoming, slots.to(self._device), strict=True))

    def _combine(self, move: Mix, own: dict[int, Tensor], received: dict[int, Tensor]) -> None:
        known = own | received
        sources = {row: np.flatnonzero(move.matrix[row]).tolist() for row in own}
        changed = [row for row in own if sources[row] != [row]]
        if len(changed) == 1 and changed[0] in sources[changed[0]] and self._sums_in_own_dtype:
            (row,) = changed
            total = move.matrix[row, row]
            for source in sources[row]:
                if source != row:  # a running mean needs one pass over the memory for each neighbour
                    total += move.matrix[row, source]
                    own[row].lerp_(known[source], float(move.matrix[row, source] / total))
            return
        mixed = [
            mean_by_shares([known[source] for source in sources[row]], move.matrix[row, sources[row]].tolist())
            for row in changed
        ]
        for row, value in zip(changed, mixed, strict=True):
            own[row].copy_(value)
