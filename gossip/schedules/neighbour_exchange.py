"""Multiplies the tensors of all workers by a mixing matrix, with torch.distributed and bounded buffers."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.gossip.communication.clock import Clock
from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.runtime.devices.transfer_pipeline import ChunkTransfer, Finish, Scratch, TransferPipeline, bucket_size
from gosgd.gossip.weights.weight_means import summation_dtype

BUFFER_BYTES = 2**24
_MESSAGE_ALIGNMENT = 16
_MAX_SPARSE_DEGREE = 4
"""Maximum in-degree for which the receive buffer is split among all senders. Beyond it, chunks would be too small."""
StoreChunk = Callable[[int, Tensor], None]
"""Takes the offset of a chunk and its mixed values, whose memory is reused afterwards."""
_async_all_reduce = partial(dist.all_reduce, async_op=True)


def communicates_via_cpu(group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Return whether communication goes through CPU memory and blocks the caller, as with gloo."""
    return device.type == "cpu" or (dist.is_initialized() and dist.get_backend(group) == "gloo")


class MixingTraffic(NamedTuple):
    """The network traffic of one mixing operation. `nbytes` is the size of each message or of the all-reduce."""

    move: Mix
    nbytes: int
    is_all_reduce: bool
    own_bytes: int | None = None  # what this worker sends, if the messages differ in size and `nbytes` is their mean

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

    def bytes_sent_by(self, rank: int) -> int:
        return round(self.messages_sent_by(rank) * self.nbytes) if self.own_bytes is None else self.own_bytes

    def bytes_per_peer(self, rank: int, workers: int) -> list[tuple[int, int]]:
        peers = [(rank + 1) % workers]
        if not self.is_all_reduce:
            receivers, senders = (np.maximum(rows - 1, 0) for rows in self.move.messages)
            peers = receivers[senders == rank].tolist()
        total = self.bytes_sent_by(rank)  # in equal parts with an exact sum
        return [(peer, (total + index) // len(peers)) for index, peer in enumerate(peers) if total]

    def simulate(self, clock: Clock, group: dist.ProcessGroup | None) -> None:
        if self.is_all_reduce:
            clock.all_reduce(self.nbytes)
        elif clock.simulated:
            clock.exchange(*self.senders_and_receivers(), self.nbytes, group)


class _P2PBatch(NamedTuple):
    """Plan for one `batch_isend_irecv` call. Weight vectors are identified by their row in the mixing matrix."""

    recv_rows: list[int]
    receivers_by_row: dict[int, list[int]]


class _ChunkMixer:
    """Computes this worker's rows of the matrix product for one chunk, from the batches of received vectors.

    Args:
        store: takes the result for `row`. If None, the vectors in `local_rows` are overwritten.
    """

    def __init__(
        self, op: Mix, row: int, local_rows: dict[int, Tensor], batches: int, store: Callable[[Tensor], None] | None
    ) -> None:
        self.local_rows = local_rows
        self._matrix = op.matrix
        self._row = row
        self._batches_left = batches
        self._store = store
        self._dtype = summation_dtype(local_rows[row].dtype)
        self._needs_accumulator = (
            batches > 1 or op.uses_center or not op.matrix[row, row] or self._dtype != local_rows[row].dtype
        )
        self._sums: dict[int, Tensor] | None = None

    def add(self, received: dict[int, Tensor]) -> None:
        self._batches_left -= 1
        mixed_rows = self._accumulate(received) if self._needs_accumulator else {self._row: self._mean(received)}
        if self._batches_left:
            return
        if self._store is not None:
            local_vector = self.local_rows[self._row]
            self._store(mixed_rows.get(self._row, local_vector).to(local_vector.dtype))
        elif self._needs_accumulator:
            for row, mixed_vector in mixed_rows.items():
                self.local_rows[row].copy_(mixed_vector)
        self._sums = None

    def _mean(self, received: dict[int, Tensor]) -> Tensor:
        """Compute a running mean, in place or in the receive buffers."""
        coefficients = self._matrix[self._row]
        mean, weight_sum = self.local_rows[self._row], coefficients[self._row]
        for source, vector in received.items():
            weight_sum += coefficients[source]
            out = mean if self._store is None else vector
            mean = torch.lerp(mean, vector, float(coefficients[source] / weight_sum), out=out)
        return mean

    def _accumulate(self, vectors: dict[int, Tensor]) -> dict[int, Tensor]:
        if self._sums is None:
            changed_rows = [row for row in self.local_rows if self._matrix[row, row] != 1]
            self._sums = {row: torch.zeros_like(self.local_rows[row], dtype=self._dtype) for row in changed_rows}
            vectors = vectors | self.local_rows
        for row, partial_sum in self._sums.items():
            for source in sorted(vectors):
                if self._matrix[row, source]:
                    partial_sum.add_(vectors[source], alpha=float(self._matrix[row, source]))
        return self._sums


class NeighbourExchange:
    """Exchanges tensors with this worker's neighbours in the topology. All workers must make the same calls.

    Args:
        on_transfer: callback that receives the traffic of each mixing operation before it runs.
        all_reduce: the all-reduce implementation for the complete graph. It returns a `Work` unless it blocks.

    Attributes:
        group: process group with one rank per worker, or None for the default group.
        report: the callback `on_transfer`.
    """

    def __init__(
        self,
        rank: int,
        device: torch.device,
        on_transfer: Callable[[MixingTraffic], None],
        all_reduce: Callable[..., object] = _async_all_reduce,
    ) -> None:
        self.group: dist.ProcessGroup | None = None
        self._rank = rank
        self.device = device
        self.report = on_transfer
        self._all_reduce_fn = all_reduce
        self._pipeline = TransferPipeline()
        self._gather_scratch = Scratch()

    def mix(self, move: Mix, rows: Mapping[int, Tensor]) -> None:
        """Apply a row-stochastic mixing matrix [M + 1, M + 1] in place.

        `rows` maps matrix row indices to this worker's vectors. Rank 0 may also hold the central weights in row 0.
        """
        vector = rows[self._rank + 1]
        if len(vector):
            self.report(MixingTraffic.of(move, vector))
            self._pipeline.run(self._chunks(move, rows, bucket_size(len(vector)), None))

    def bucket_chunks(self, move: Mix, bucket: Tensor, store: StoreChunk | None) -> list[ChunkTransfer]:
        """Return the transfers that mix one bucket. They pass the result to `store`, or else overwrite the bucket."""
        return list(self._chunks(move, {self._rank + 1: bucket}, len(bucket), store))

    def _chunks(
        self, op: Mix, rows: Mapping[int, Tensor], bucket_numel: int, store: StoreChunk | None
    ) -> Iterator[ChunkTransfer]:
        vector = rows[self._rank + 1]
        buffer_bytes = max(BUFFER_BYTES, bucket_numel * vector.element_size())
        if op.all_reduce_coefficients is not None:
            chunk_numel = buffer_bytes // summation_dtype(vector.dtype).itemsize
            for start in range(0, len(vector), chunk_numel):
                store_chunk = None if store is None else partial(store, start)
                yield partial(self._start_all_reduce, op, vector[start : start + chunk_numel], store_chunk)
            return
        # Senders and receivers must use the same chunk size, so derive it from the maximum in-degree.
        in_degree = int(np.bincount(op.messages[0]).max(initial=1))
        buffer_numel = buffer_bytes // vector.element_size()
        chunk_numel = min(len(vector), buffer_numel // in_degree if in_degree <= _MAX_SPARSE_DEGREE else buffer_numel)
        batches = self._batches(op, buffer_numel // chunk_numel)
        for start in range(0, len(vector), chunk_numel):
            local_rows = {row: tensor[start : start + chunk_numel] for row, tensor in rows.items()}
            store_chunk = None if store is None else partial(store, start)
            mixer = _ChunkMixer(op, self._rank + 1, local_rows, len(batches), store_chunk)
            for batch in batches:
                yield partial(self._start_batch, mixer, batch)

    def gather(
        self, move: Mix, message: Tensor, by_receiver: Mapping[int, Tensor] | None = None
    ) -> Iterator[tuple[int, Tensor]]:
        """Send `message` to the neighbours and yield (rank + 1, tensor) for each sender. Tensor memory is reused.

        `by_receiver` replaces `message` with a tensor of the same size for each receiving rank.
        """
        self.report(MixingTraffic(move, message.nbytes, is_all_reduce=False))
        for batch in self._batches(move, max(1, BUFFER_BYTES // message.nbytes)):
            receive = self._send({self._rank + 1: message}, batch, self._gather_scratch, by_receiver)
            yield from receive().items()

    def start_messages(
        self, outgoing: Mapping[int, Tensor], incoming: Mapping[int, int], scratch: Scratch
    ) -> Callable[[], dict[int, Tensor]]:
        """Start to send bytes to some ranks, and to receive a known number from others. The caller reports them.

        The returned function waits for both, and returns the received bytes by rank.
        """
        stride = -(-max(incoming.values(), default=0) // _MESSAGE_ALIGNMENT) * _MESSAGE_ALIGNMENT
        memory = scratch.view(len(incoming) * stride, torch.uint8, self._backend_device()).view(len(incoming), stride)
        buffers = {peer: row[:nbytes] for row, (peer, nbytes) in zip(memory, incoming.items(), strict=True)}
        operations = [
            dist.P2POp(function, tensor.to(memory.device), group=self.group, group_peer=peer)
            for function, tensors in ((dist.irecv, buffers), (dist.isend, outgoing))
            for peer, tensor in tensors.items()
        ]
        works = dist.batch_isend_irecv(operations) if operations else []

        def receive() -> dict[int, Tensor]:
            for work in works:
                work.wait()
            return {peer: buffer.to(self.device) for peer, buffer in buffers.items()}

        return receive

    def _start_all_reduce(
        self, op: Mix, chunk: Tensor, store: Callable[[Tensor], None] | None, scratch: Scratch
    ) -> Finish:
        assert op.all_reduce_coefficients is not None
        coefficient = float(op.all_reduce_coefficients[self._rank])
        self_weight = float(op.matrix[self._rank + 1, self._rank + 1]) - coefficient
        dtype, device = summation_dtype(chunk.dtype), self._backend_device()
        in_place = store is None and not self_weight and (chunk.dtype, chunk.device) == (dtype, device)
        weighted_sum = chunk if in_place else scratch.view(len(chunk), dtype, device).copy_(chunk)
        work = self._all_reduce_fn(weighted_sum.mul_(coefficient), group=self.group)

        def finish() -> None:
            if isinstance(work, dist.Work):
                work.wait()
            if in_place:
                return
            total = weighted_sum.to(chunk.device)
            if store is None:
                torch.add(total, chunk, alpha=self_weight, out=chunk)
            else:
                store(total.add_(chunk, alpha=self_weight).to(chunk.dtype))

        return finish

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

    def _start_batch(self, mixer: _ChunkMixer, batch: _P2PBatch, scratch: Scratch) -> Finish:
        receive = self._send(mixer.local_rows, batch, scratch)
        return lambda: mixer.add(receive())

    def _send(
        self,
        local_rows: dict[int, Tensor],
        batch: _P2PBatch,
        scratch: Scratch,
        by_receiver: Mapping[int, Tensor] | None = None,
    ) -> Callable[[], dict[int, Tensor]]:
        """Start a batch of messages. The returned function waits for it, and returns the received vectors by row."""
        local_vector = local_rows[self._rank + 1]
        shape = torch.Size([len(batch.recv_rows), len(local_vector)])
        recv_buffers = scratch.view(shape.numel(), local_vector.dtype, self._backend_device()).view(shape)
        operations = [
            dist.P2POp(dist.irecv, recv_buffer, group=self.group, tag=row, group_peer=max(row - 1, 0))
            for row, recv_buffer in zip(batch.recv_rows, recv_buffers, strict=True)
        ]
        for row, receivers in batch.receivers_by_row.items():
            if by_receiver is None:
                tensors = [local_rows[row].to(recv_buffers.device)] * len(receivers)
            else:
                tensors = [by_receiver[receiver].to(recv_buffers.device) for receiver in receivers]
            operations += [
                dist.P2POp(dist.isend, tensor, group=self.group, tag=row, group_peer=receiver)
                for tensor, receiver in zip(tensors, receivers, strict=True)
            ]
        works = dist.batch_isend_irecv(operations) if operations else []

        def receive() -> dict[int, Tensor]:
            for work in works:
                work.wait()
            return dict(zip(batch.recv_rows, recv_buffers.to(local_vector.device), strict=True))

        return receive

    def _backend_device(self) -> torch.device:
        """Return the device that the backend communicates from."""
        return torch.device("cpu") if communicates_via_cpu(self.group, self.device) else self.device
