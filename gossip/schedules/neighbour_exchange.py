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
_MAX_SPARSE_DEGREE = 4
"""Maximum in-degree for which the receive buffer is split among all senders. Beyond it, chunks would be too small."""


def communicates_via_cpu(group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Return whether communication goes through CPU memory and blocks the caller, as with gloo."""
    return device.type == "cpu" or (dist.is_initialized() and dist.get_backend(group) == "gloo")


class MixingTraffic(NamedTuple):
    """The network traffic of one mixing operation. `nbytes` is the size of each message or of the all-reduce."""

    move: Mix
    nbytes: int
    is_all_reduce: bool

    @classmethod
    def of(cls, move: Mix, vector: Tensor) -> MixingTraffic:
        if move.all_reduce_coefficients is None:
            return cls(move, vector.nbytes, is_all_reduce=False)
        return cls(move, len(vector) * summation_dtype(vector.dtype).itemsize, is_all_reduce=True)

    def senders_and_receivers(self) -> tuple[list[int], list[int]]:
        receivers, senders = (np.maximum(rows - 1, 0).tolist() for rows in self.move.messages)
        return senders, receivers

    def messages_sent_by(self, rank: int) -> float:
        """Return how many messages of `nbytes` a worker sends. An all-reduce is counted as a ring all-reduce."""
        if self.is_all_reduce:
            return self.move.vectors / (len(self.move.rows) - 1)
        _, sources = self.move.messages
        return int((np.maximum(sources - 1, 0) == rank).sum())


class _P2PBatch(NamedTuple):
    """Plan for one `batch_isend_irecv` call. Weight vectors are identified by their row in the mixing matrix."""

    recv_rows: list[int]
    receivers_by_row: dict[int, list[int]]


class NeighbourExchange:
    """Exchanges tensors with this worker's neighbours in the topology. All workers must make the same calls.

    Args:
        on_transfer: callback that receives the traffic of each mixing operation before it runs.
        all_reduce: the all-reduce implementation to use for the complete graph.

    Attributes:
        group: process group with one rank per worker, or None for the default group.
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
        self._all_reduce_fn = all_reduce
        self._scratch = torch.empty(0, dtype=torch.uint8, device="cpu")

    def mix(self, move: Mix, rows: Mapping[int, Tensor]) -> None:
        """Apply a row-stochastic mixing matrix [M + 1, M + 1] in place.

        `rows` maps matrix row indices to this worker's vectors. Rank 0 may also hold the central weights in row 0.
        """
        vector = rows[self._rank + 1]
        if len(vector):
            self._on_transfer(MixingTraffic.of(move, vector))
            self._apply_matrix(move, rows, BUFFER_BYTES)

    def mix_bucket(self, move: Mix, bucket: Tensor) -> None:
        """Mix one bucket of this worker's weights. Unlike `mix`, this does not call the `on_transfer` callback."""
        self._apply_matrix(move, {self._rank + 1: bucket}, max(BUFFER_BYTES, bucket.nbytes))

    def _apply_matrix(self, op: Mix, rows: Mapping[int, Tensor], buffer_bytes: int) -> None:
        vector = rows[self._rank + 1]
        if op.all_reduce_coefficients is not None:
            self._all_reduce(op, vector, float(op.all_reduce_coefficients[self._rank]), buffer_bytes)
            return
        # Senders and receivers must use the same chunk size, so derive it from the maximum in-degree.
        in_degree = int(np.bincount(op.messages[0]).max(initial=1))
        buffer_numel = buffer_bytes // vector.element_size()
        chunk_numel = min(len(vector), buffer_numel // in_degree if in_degree <= _MAX_SPARSE_DEGREE else buffer_numel)
        batches = self._batches(op, buffer_numel // chunk_numel)
        for start in range(0, len(vector), chunk_numel):
            self._mix_chunk(op, {row: tensor[start : start + chunk_numel] for row, tensor in rows.items()}, batches)

    def gather(self, move: Mix, message: Tensor) -> Iterator[tuple[int, Tensor]]:
        """Send `message` to the neighbours and yield (rank + 1, tensor) for each sender. Tensor memory is reused."""
        self._on_transfer(MixingTraffic(move, message.nbytes, is_all_reduce=False))
        for batch in self._batches(move, max(1, BUFFER_BYTES // message.nbytes)):
            yield from self._send_and_receive({self._rank + 1: message}, batch).items()

    def _all_reduce(self, op: Mix, vector: Tensor, coefficient: float, buffer_bytes: int) -> None:
        dtype = summation_dtype(vector.dtype)
        self_weight = float(op.matrix[self._rank + 1, self._rank + 1]) - coefficient
        for chunk in torch.split(vector, buffer_bytes // dtype.itemsize):
            weighted_sum = self._scratch_view(len(chunk), dtype).copy_(chunk).mul_(coefficient)
            self._all_reduce_fn(weighted_sum, group=self.group)
            torch.add(weighted_sum.to(chunk.device), chunk, alpha=self_weight, out=chunk)

    def _batches(self, op: Mix, max_incoming: int) -> list[_P2PBatch]:
        """Divide this worker's messages into batches with at most `max_incoming` receives per worker.

        The sender and the receiver assign a message to the same batch, which prevents deadlocks.
        """
        receivers, sources = op.messages
        # Stagger the order by receiver rank, so that the workers do not all receive from the same sender at once.
        order = np.lexsort(((sources - receivers) % len(op.rows), receivers))
        receivers, sources = receivers[order] - 1, sources[order]
        batch_indices = (np.arange(len(receivers)) - np.searchsorted(receivers, receivers)) // max_incoming
        involves_this_rank = (receivers == self._rank) | (np.maximum(sources - 1, 0) == self._rank)
        batches: dict[int, _P2PBatch] = {}
        # NCCL ignores tags and matches messages by order, so senders and receivers must sort them identically.
        for batch_index, source, receiver in sorted(
            np.stack([batch_indices, sources, receivers], 1)[involves_this_rank].tolist()
        ):
            batch = batches.setdefault(batch_index, _P2PBatch([], {}))
            if receiver == self._rank:
                batch.recv_rows.append(source)
            else:
                batch.receivers_by_row.setdefault(source, []).append(receiver)
        return list(batches.values()) or [_P2PBatch([], {})]

    def _mix_chunk(self, op: Mix, local_rows: dict[int, Tensor], batches: list[_P2PBatch]) -> None:
        matrix = op.matrix
        local_row = self._rank + 1
        dtype = summation_dtype(local_rows[local_row].dtype)
        if (
            len(batches) == 1
            and not op.uses_center
            and matrix[local_row, local_row]
            and dtype == local_rows[local_row].dtype
        ):
            weight_sum = matrix[local_row, local_row]  # an in-place running mean avoids allocating an accumulator
            for source, received in self._send_and_receive(local_rows, batches[0]).items():
                weight_sum += matrix[local_row, source]
                local_rows[local_row].lerp_(received, float(matrix[local_row, source] / weight_sum))
            return
        sums = {row: torch.zeros_like(local_rows[row], dtype=dtype) for row in local_rows if matrix[row, row] != 1}
        for batch in batches:
            vectors_by_row = self._send_and_receive(local_rows, batch) | (local_rows if batch is batches[0] else {})
            for row, partial_sum in sums.items():
                for source in sorted(vectors_by_row):
                    if matrix[row, source]:
                        partial_sum.add_(vectors_by_row[source], alpha=float(matrix[row, source]))
        for row, mixed_vector in sums.items():
            local_rows[row].copy_(mixed_vector)

    def _send_and_receive(self, local_rows: dict[int, Tensor], batch: _P2PBatch) -> dict[int, Tensor]:
        """Send the local vectors to their receivers, and return the received vectors by row index."""
        local_vector = local_rows[self._rank + 1]
        recv_buffers = self._scratch_view(len(batch.recv_rows) * len(local_vector), local_vector.dtype).view(
            len(batch.recv_rows), len(local_vector)
        )
        operations = [
            dist.P2POp(dist.irecv, recv_buffer, group=self.group, tag=row, group_peer=max(row - 1, 0))
            for row, recv_buffer in zip(batch.recv_rows, recv_buffers, strict=True)
        ]
        for row, receivers in batch.receivers_by_row.items():
            send_tensor = local_rows[row].to(recv_buffers.device)
            operations += [
                dist.P2POp(dist.isend, send_tensor, group=self.group, tag=row, group_peer=receiver)
                for receiver in receivers
            ]
        for work in dist.batch_isend_irecv(operations) if operations else []:
            work.wait()
        return dict(zip(batch.recv_rows, recv_buffers.to(local_vector.device), strict=True))

    def _scratch_view(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Return a reusable scratch buffer on the device that the backend communicates from."""
        device = torch.device("cpu") if communicates_via_cpu(self.group, self._device) else self._device
        nbytes = numel * dtype.itemsize
        if len(self._scratch) < nbytes or self._scratch.device != device:
            self._scratch = torch.empty(nbytes, dtype=torch.uint8, device=device)
        return self._scratch[:nbytes].view(dtype)
