"""Multiplies the tensors of all workers by a mixing matrix, with torch.distributed and bounded buffers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.weights.weight_means import summation_dtype

BUFFER_BYTES = 2**24
_SPARSE_DEGREE = 4
"""Up to this many neighbours share the buffer. More take turns with it, so that their messages stay large."""


def sends_from_host(group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Return whether a group sends the tensors of a device from host memory and blocks its caller, as gloo does."""
    return device.type == "cpu" or (dist.is_initialized() and dist.get_backend(group) == "gloo")


class MixingTraffic(NamedTuple):
    """One multiplication by a mixing matrix, as the network sees it. It is the same on all workers.

    Attributes:
        nbytes: size of each of `move.messages`, or of the tensor in the all-reduce.
    """

    move: Mix
    nbytes: int
    is_all_reduce: bool

    @classmethod
    def of(cls, move: Mix, vector: Tensor) -> MixingTraffic:
        """Return the traffic of `NeighbourExchange.mix`."""
        if move.all_reduce_shares is None:
            return cls(move, vector.nbytes, is_all_reduce=False)
        return cls(move, len(vector) * summation_dtype(vector.dtype).itemsize, is_all_reduce=True)

    def senders_and_receivers(self) -> tuple[list[int], list[int]]:
        """Return the ranks at both ends of each point-to-point message."""
        receivers, senders = (np.maximum(rows - 1, 0).tolist() for rows in self.move.messages)
        return senders, receivers

    def messages_of(self, rank: int) -> float:
        """Return how many times a worker sends `nbytes`. An all-reduce counts as a ring all-reduce."""
        if self.is_all_reduce:
            return self.move.vectors / (len(self.move.rows) - 1)
        _, sources = self.move.messages
        return int((np.maximum(sources - 1, 0) == rank).sum())


class _Batch(NamedTuple):
    """The messages of one `batch_isend_irecv`: the rows to receive, and the ranks that read each own row."""

    incoming: list[int]
    outgoing: dict[int, list[int]]


class NeighbourExchange:
    """The communication of one worker on a topology. All workers make the same calls.

    Args:
        device: of the weights.
        on_transfer: is called before each multiplication.
        all_reduce: sums a tensor over a `group`, for the complete graph.

    Attributes:
        group: one process of each worker; None for the default group.
    """

    def __init__(
        self,
        rank: int,
        device: torch.device,
        on_transfer: Callable[[MixingTraffic], None],
        all_reduce: Callable[..., object] = dist.all_reduce,
    ) -> None:
        self.group: dist.ProcessGroup | None = None
        self._rank = rank
        self._device = device
        self._on_transfer = on_transfer
        self._sum = all_reduce
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu")

    def mix(self, move: Mix, rows: Mapping[int, Tensor]) -> None:
        """Apply a row-stochastic K [M + 1, M + 1] in place.

        Args:
            rows: the vectors of this worker, by their rows in K. Rank 0 may also have w~ in row 0.
        """
        vector = rows[self._rank + 1]
        if len(vector):
            self._on_transfer(MixingTraffic.of(move, vector))
            self._multiply(move, rows, BUFFER_BYTES)

    def mix_bucket(self, move: Mix, bucket: Tensor) -> None:
        """Apply K to a part of this worker's weights. The caller accounts for the traffic of all parts."""
        self._multiply(move, {self._rank + 1: bucket}, max(BUFFER_BYTES, bucket.nbytes))

    def _multiply(self, move: Mix, rows: Mapping[int, Tensor], buffer_bytes: int) -> None:
        vector = rows[self._rank + 1]
        if move.all_reduce_shares is not None:
            self._all_reduce(move, vector, float(move.all_reduce_shares[self._rank]), buffer_bytes)
            return
        # A sender and its readers must cut the vector alike, so the reader with the most neighbours decides.
        degree = int(np.bincount(move.messages[0]).max(initial=1))
        capacity = buffer_bytes // vector.element_size()
        chunk = min(len(vector), capacity // degree if degree <= _SPARSE_DEGREE else capacity)
        batches = self._batches(move, capacity // chunk)
        for start in range(0, len(vector), chunk):
            self._mix_chunk(move, {row: whole[start : start + chunk] for row, whole in rows.items()}, batches)

    def gather(self, move: Mix, message: Tensor) -> Iterator[tuple[int, Tensor]]:
        """Send a vector in one piece. Yield the row and the vector of each in-neighbour, valid until the next one."""
        self._on_transfer(MixingTraffic(move, message.nbytes, is_all_reduce=False))
        for batch in self._batches(move, max(1, BUFFER_BYTES // message.nbytes)):
            yield from self._send_and_receive({self._rank + 1: message}, batch).items()

    def _all_reduce(self, move: Mix, vector: Tensor, share: float, buffer_bytes: int) -> None:
        dtype = summation_dtype(vector.dtype)
        kept = float(move.matrix[self._rank + 1, self._rank + 1]) - share
        for chunk in torch.split(vector, buffer_bytes // dtype.itemsize):
            total = self._buffer(len(chunk), dtype).copy_(chunk).mul_(share)
            self._sum(total, group=self.group)
            torch.add(total.to(chunk.device), chunk, alpha=kept, out=chunk)

    def _batches(self, move: Mix, slots: int) -> list[_Batch]:
        """Divide this worker's messages into batches in which no worker receives more than `slots`.

        Both ends give a message the same batch number, so no workers wait for each other in a cycle.
        """
        readers, sources = move.messages
        # Each reader begins with the rows after its own. Otherwise all would read from the same worker at once.
        order = np.lexsort(((sources - readers) % len(move.rows), readers))
        readers, sources = readers[order] - 1, sources[order]
        numbers = (np.arange(len(readers)) - np.searchsorted(readers, readers)) // slots
        is_own = (readers == self._rank) | (np.maximum(sources - 1, 0) == self._rank)
        batches: dict[int, _Batch] = {}
        # NCCL ignores tags. It matches the two rows of rank 0 by their order, which is ascending on both sides.
        for number, source, reader in sorted(np.stack([numbers, sources, readers], 1)[is_own].tolist()):
            batch = batches.setdefault(number, _Batch([], {}))
            if reader == self._rank:
                batch.incoming.append(source)
            else:
                batch.outgoing.setdefault(source, []).append(reader)
        return list(batches.values()) or [_Batch([], {})]

    def _mix_chunk(self, move: Mix, own: dict[int, Tensor], batches: list[_Batch]) -> None:
        matrix = move.matrix
        me = self._rank + 1
        dtype = summation_dtype(own[me].dtype)
        if len(batches) == 1 and not move.uses_center and matrix[me, me] and dtype == own[me].dtype:
            total = matrix[me, me]  # a running mean needs no memory for the sum
            for source, received in self._send_and_receive(own, batches[0]).items():
                total += matrix[me, source]
                own[me].lerp_(received, float(matrix[me, source] / total))
            return
        sums = {row: torch.zeros_like(own[row], dtype=dtype) for row in own if matrix[row, row] != 1}
        for batch in batches:
            terms = self._send_and_receive(own, batch) | (own if batch is batches[0] else {})
            for row, partial_sum in sums.items():
                for source in sorted(terms):
                    if matrix[row, source]:
                        partial_sum.add_(terms[source], alpha=float(matrix[row, source]))
        for row, mixed in sums.items():
            own[row].copy_(mixed)

    def _send_and_receive(self, own: dict[int, Tensor], batch: _Batch) -> dict[int, Tensor]:
        """Send the own vectors to their readers, and return the incoming ones by their rows."""
        like = own[self._rank + 1]
        slots = self._buffer(len(batch.incoming) * len(like), like.dtype).view(len(batch.incoming), len(like))
        operations = [
            dist.P2POp(dist.irecv, slot, group=self.group, tag=row, group_peer=max(row - 1, 0))
            for row, slot in zip(batch.incoming, slots, strict=True)
        ]
        for row, readers in batch.outgoing.items():
            sent = own[row].to(slots.device)
            operations += [
                dist.P2POp(dist.isend, sent, group=self.group, tag=row, group_peer=reader) for reader in readers
            ]
        for work in dist.batch_isend_irecv(operations) if operations else []:
            work.wait()
        return dict(zip(batch.incoming, slots.to(like.device), strict=True))

    def _buffer(self, length: int, dtype: torch.dtype) -> Tensor:
        """Return reused memory on the device from which the backend can send."""
        device = torch.device("cpu") if sends_from_host(self.group, self._device) else self._device
        nbytes = length * dtype.itemsize
        if len(self._memory) < nbytes or self._memory.device != device:
            self._memory = torch.empty(nbytes, dtype=torch.uint8, device=device)
        return self._memory[:nbytes].view(dtype)
