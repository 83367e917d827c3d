"""Multiplies the workers' vectors by a mixing matrix K with a compressor Q, in place.

`NeighbourMixing` sends to each neighbour. The others compute the mean in a reduce-scatter and an all-gather, so that
a worker sends under two compressed copies in a job of any size. Chunks leave as soon as they are encoded, so the
arithmetic overlaps with the transfer.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import torch
from torch import Tensor

from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.compression.base import Workspace
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.shards import ShardCodec, message_layout, shard_layout, shard_placement
from gosgd.gossip.runtime.devices.transfer_pipeline import Finish, Scratch, TransferPipeline
from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic, NeighbourExchange
from gosgd.gossip.weights.weight_means import summation_dtype

Messages = dict[int, Tensor]
"""Bytes by the rank of their sender or receiver."""


@dataclass
class CompressionContext:
    """What all compressed vectors of a worker share.

    Attributes:
        on_range: is told which groups of a `modulo` message were out of range.
    """

    compression: Compression
    neighbours: NeighbourExchange
    rank: int
    workers: int
    workspace: Callable[[Tensor], Workspace]
    on_range: Callable[[Tensor], None]


class CompressedMixing(ABC):
    """Mixes one vector, whose tensors have the `tensor_sizes`, once in each exchange."""

    is_all_reduce: ClassVar[bool]

    def __init__(self, context: CompressionContext, vector: Tensor, tensor_sizes: Sequence[int]) -> None:
        self._context = context
        self._rank = context.rank
        self._codecs: list[ShardCodec] = []
        self._tensor_sizes = tensor_sizes
        self._step_size = context.compression.sizer.step_size
        self._chunks = [
            {owner: self._new_codec(vector, span) for owner, span in enumerate(spans) if span.start < span.stop}
            for spans in shard_layout(len(vector), context.workers if self.is_all_reduce else 1)
        ]

    @classmethod
    def traffic(
        cls, op: Mix, compression: Compression, tensor_sizes: Sequence[int], dtype: torch.dtype
    ) -> list[MixingTraffic]:
        """Return the rounds of messages, for a prediction."""
        chunks = shard_layout(sum(tensor_sizes), len(op.rows) - 1 if cls.is_all_reduce else 1)
        placements = (shard_placement(span, tensor_sizes, dtype) for spans in chunks for span in spans)
        nbytes = sum(message_layout(compression, placement).nbytes for placement in placements)
        return [MixingTraffic(op, -(-nbytes // len(chunks[0])), is_all_reduce=False)] * (1 + cls.is_all_reduce)

    @abstractmethod
    def mix(self, op: Mix, vector: Tensor, seed: str) -> None:
        """Overwrite `vector` with its mixed values. `seed` is the same on all workers, and new in each exchange."""

    def _new_codec(self, vector: Tensor, span: slice) -> ShardCodec:
        context = self._context
        self._codecs.append(
            ShardCodec(context.compression, vector, span, self._tensor_sizes, context.workspace(vector))
        )
        return self._codecs[-1]

    def _decode(self, codec: ShardCodec, message: Tensor, like: Tensor) -> Tensor:
        decoded = codec.decode(message, like).to(summation_dtype(like.dtype))
        if codec.compressor.has_range:
            self._context.on_range(codec.compressor.out_of_range)
        return decoded

    def state_dict(self) -> dict[str, Any]:
        return {"compressors": [codec.compressor.state_dict() for codec in self._codecs]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for codec, saved in zip(self._codecs, state["compressors"], strict=True):
            codec.compressor.load_state_dict(saved)


class NeighbourMixing(CompressedMixing):
    """v <- v + K Q(v) - Q(v). The rounding errors stay with their workers, so they do not move the mean."""

    is_all_reduce = False

    def mix(self, op: Mix, vector: Tensor, seed: str) -> None:
        traffic = MixingTraffic(op, sum(codec.nbytes for codec in self._codecs), is_all_reduce=False)
        neighbours = self._context.neighbours
        neighbours.report(traffic)
        edges = list(zip(*traffic.senders_and_receivers(), strict=True))
        senders = [sender for sender, receiver in edges if receiver == self._rank]
        receivers = [receiver for sender, receiver in edges if sender == self._rank]
        coefficients = op.matrix[self._rank + 1, 1:].tolist()

        def start(codec: ShardCodec, scratch: Scratch) -> Finish:
            values = vector[codec.span]
            message = codec.encode(values, seed)
            receive = neighbours.start_messages(
                dict.fromkeys(receivers, message), dict.fromkeys(senders, codec.nbytes), scratch
            )

            def finish() -> None:
                own = codec.decode_own(message, values)
                change = torch.zeros_like(values, dtype=summation_dtype(values.dtype))
                for sender, received in receive().items():
                    change.add_(self._decode(codec, received, values) - own, alpha=coefficients[sender])
                values.add_(change, alpha=self._step_size)

            return finish

        if senders or receivers:
            TransferPipeline().run(partial(start, codec) for codec in self._codecs)


class _CompressedAllReduce(CompressedMixing):
    """Each worker sends each shard to its owner, which replies with the result."""

    is_all_reduce = True

    def mix(self, op: Mix, vector: Tensor, seed: str) -> None:
        neighbours, workers = self._context.neighbours, self._context.workers
        peers = [(self._rank + offset) % workers for offset in range(1, workers)]  # not all send to rank 0 first
        total_bytes = sum(codec.nbytes for chunk in self._chunks for codec in chunk.values())
        own_bytes = sum(chunk[self._rank].nbytes for chunk in self._chunks if self._rank in chunk)
        for sent_bytes in (total_bytes - own_bytes, len(peers) * own_bytes):
            neighbours.report(MixingTraffic(op, -(-total_bytes // workers), False, sent_bytes))
        pending: deque[Callable[[], Messages]] = deque()
        for chunk in self._chunks:
            shards = {peer: self._send_shard(chunk[peer], vector, seed) for peer in peers if peer in chunk}
            sizes = dict.fromkeys(peers, chunk[self._rank].nbytes) if self._rank in chunk else {}
            pending.append(neighbours.start_messages(shards, sizes, Scratch()))
        for chunk in self._chunks:
            received = pending.popleft()()
            replies = self._reduce(chunk[self._rank], vector, received, seed) if received else {}
            sizes = {peer: chunk[peer].nbytes for peer in peers if peer in chunk}
            pending.append(neighbours.start_messages(replies, sizes, Scratch()))
        for chunk in self._chunks:
            for owner, reply in pending.popleft()().items():
                self._receive_reply(chunk[owner], vector, reply)

    def _send_shard(self, codec: ShardCodec, vector: Tensor, seed: str) -> Tensor:
        return codec.encode(vector[codec.span], seed)

    @abstractmethod
    def _reduce(self, codec: ShardCodec, vector: Tensor, received: Messages, seed: str) -> Messages:
        """Write the result for this worker's shard into `vector`, and return the replies."""

    @abstractmethod
    def _receive_reply(self, codec: ShardCodec, vector: Tensor, reply: Tensor) -> None:
        """Write the result for another worker's shard into `vector`."""


class UpdateMean(_CompressedAllReduce):
    """v <- Q(mean of Q(v + e)), with the same bits on all workers. The error feedback e holds what Q has left out.

    A worker does not compress its own shard, so that part of e takes the error of the second round. Messages are
    decoded against zeros, the only vector that all workers have.
    """

    def __init__(self, context: CompressionContext, vector: Tensor, tensor_sizes: Sequence[int]) -> None:
        super().__init__(context, vector, tensor_sizes)
        self._error = torch.zeros_like(vector)

    def _send_shard(self, codec: ShardCodec, vector: Tensor, seed: str) -> Tensor:
        values = vector[codec.span]
        error = self._error[codec.span].add_(values)
        message = codec.encode(error, f"{seed} {self._rank}")
        error.sub_(codec.decode(message, values.zero_()))
        return message

    def _reduce(self, codec: ShardCodec, vector: Tensor, received: Messages, seed: str) -> Messages:
        values, error, workers = vector[codec.span], self._error[codec.span], self._context.workers
        total = values.to(summation_dtype(values.dtype)) + error
        values.zero_()
        for message in received.values():
            total.add_(codec.decode(message, values))
        reply = codec.encode((total / workers).to(values.dtype), f"{seed} {self._rank}")
        self._receive_reply(codec, vector, reply)
        torch.sub(total, values, alpha=workers, out=error)
        return dict.fromkeys(received, reply)

    def _receive_reply(self, codec: ShardCodec, vector: Tensor, reply: Tensor) -> None:
        vector[codec.span] = codec.decode(reply, vector[codec.span])

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"error": self._error}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._error.copy_(state["error"])


class WeightMean(_CompressedAllReduce):
    """v <- v + Q(mean of Q(v) - Q(v)). Each reply's error goes to the next worker, so the mean does not move."""

    def __init__(self, context: CompressionContext, vector: Tensor, tensor_sizes: Sequence[int]) -> None:
        super().__init__(context, vector, tensor_sizes)
        own_codecs = [chunk[self._rank] for chunk in self._chunks if self._rank in chunk]
        self._reply_codecs = {
            codec: [self._new_codec(vector, codec.span) for _ in range(context.workers - 1)] for codec in own_codecs
        }

    def _reduce(self, codec: ShardCodec, vector: Tensor, received: Messages, seed: str) -> Messages:
        values = vector[codec.span]
        own = self._decode(codec, codec.encode(values, seed), values)
        offsets = {peer: self._decode(codec, message, values) - own for peer, message in received.items()}
        mean_offset = sum(offsets.values(), torch.zeros_like(own)) / self._context.workers
        replies, error, zeros = {}, torch.zeros_like(own), torch.zeros_like(values)
        for (peer, offset), reply_codec in zip(offsets.items(), self._reply_codecs[codec], strict=True):
            error.add_(mean_offset - offset)
            replies[peer] = reply_codec.encode(error.to(values.dtype), f"{seed} {peer}")
            error.sub_(reply_codec.decode(replies[peer], zeros))
        values.add_(error.add_(mean_offset))
        return replies

    def _receive_reply(self, codec: ShardCodec, vector: Tensor, reply: Tensor) -> None:
        values = vector[codec.span]
        values.add_(codec.decode(reply, torch.zeros_like(values)))


class ModuloMean(_CompressedAllReduce):
    """v <- v + Q(e + mean of Q(v)) - Q(v), because modulo cannot send a difference.

    All workers get the same error e from a reply. Its owner makes up for it in the next one, so it does not add up.
    """

    def __init__(self, context: CompressionContext, vector: Tensor, tensor_sizes: Sequence[int]) -> None:
        super().__init__(context, vector, tensor_sizes)
        self._sent: dict[ShardCodec, Tensor] = {}
        self._errors: dict[int, Tensor] = {}

    def _send_shard(self, codec: ShardCodec, vector: Tensor, seed: str) -> Tensor:
        codec.compressor.widening = math.sqrt(2)  # the sender sees its distance to the mean, not that to the owner
        self._sent[codec] = super()._send_shard(codec, vector, f"{seed} {self._rank}")
        return self._sent[codec]

    def _reduce(self, codec: ShardCodec, vector: Tensor, received: Messages, seed: str) -> Messages:
        values = vector[codec.span]
        offsets = (self._decode(codec, message, values) - values for message in received.values())
        mean = values + (sum(offsets) / self._context.workers + self._errors.get(codec.span.start, 0.0))
        reply = codec.encode(mean.to(values.dtype), seed)
        decoded = codec.decode_own(reply, mean.to(values.dtype))
        self._errors[codec.span.start] = mean.sub_(decoded)
        values.lerp_(decoded, self._step_size)
        return dict.fromkeys(received, reply)

    def _receive_reply(self, codec: ShardCodec, vector: Tensor, reply: Tensor) -> None:
        values = vector[codec.span]
        own = codec.decode_own(self._sent.pop(codec), values)
        values.add_(self._decode(codec, reply, values).sub_(own), alpha=self._step_size)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"errors": self._errors}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._errors = state["errors"]


def choose_mixing(op: Mix, compression: Compression, of_weights: bool) -> type[CompressedMixing]:
    """Return the algorithm for a matrix. `of_weights` is False for the tensors that a rule passes to `mix`."""
    workers = len(op.rows) - 1
    if workers == 1 or not op.is_uniform or (of_weights and workers == 2):
        return NeighbourMixing
    if not of_weights:
        return UpdateMean
    return ModuloMean if compression.sizer.has_range else WeightMean
