"""Multiplies the workers' vectors by a mixing matrix K with a compressor Q, in place.

`NeighbourMixing` sends to each neighbour. The others compute the mean in a reduce-scatter and an all-gather, so that
a worker sends under two compressed copies in a job of any size. All shards for a peer travel in one message, because
NCCL runs one round of messages after the other, and each pays the latency.
"""

import math
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.compression.arrays import as_tensor
from gosgd.gossip.compression.base import Workspace
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.shards import ShardCodec, message_layout, shard_layout, shard_placement
from gosgd.gossip.runtime.devices.transfer_pipeline import Scratch
from gosgd.gossip.runtime.health.error_feedback_monitor import ErrorFeedbackMonitor
from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic, NeighbourExchange
from gosgd.gossip.weights.weight_means import summation_dtype

Messages = dict[int, Tensor]
"""Bytes by the rank of their sender or receiver."""
_ALIGNMENT = 16
"""A message is viewed as tensors of any dtype, so it must start at a multiple of this many bytes."""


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
    warn: Callable[[str], None] = warnings.warn


class CompressedMixing(ABC):
    """Mixes one vector, whose tensors have the `tensor_sizes`, once in each exchange."""

    name: ClassVar[str]
    """Identifies the state in checkpoints, so it must never change."""
    is_all_reduce: ClassVar[bool]

    def __init__(self, context: CompressionContext, vector: Tensor, tensor_sizes: Sequence[int]) -> None:
        self._context = context
        self._rank = context.rank
        self._tensor_sizes = tensor_sizes
        self._step_size = context.compression.sizer.step_size
        self._create_codecs(vector)

    def _create_codecs(self, vector: Tensor, chunks: int | None = None) -> None:
        self._codecs: list[ShardCodec] = []
        self._chunks = [
            {owner: self._new_codec(vector, span) for owner, span in enumerate(spans) if span.start < span.stop}
            for spans in shard_layout(len(vector), self._context.workers if self.is_all_reduce else 1, chunks)
        ]

    @classmethod
    def traffic(
        cls, op: Mix, compression: Compression, tensor_sizes: Sequence[int], dtype: torch.dtype
    ) -> list[MixingTraffic]:
        """Return the rounds of messages, for a prediction."""
        chunks = shard_layout(sum(tensor_sizes), len(op.rows) - 1 if cls.is_all_reduce else 1)
        placements = (shard_placement(span, tensor_sizes, dtype) for spans in chunks for span in spans)
        sizes = [message_layout(compression, placement).nbytes for placement in placements]
        if cls.is_all_reduce:
            return [MixingTraffic(op, -(-sum(sizes) // len(chunks[0])), is_all_reduce=False)] * 2
        rounds = _neighbour_rounds(op, sizes, sum(tensor_sizes) * dtype.itemsize)
        return [MixingTraffic(op, sum(sizes[shards]), is_all_reduce=False) for shards in rounds]

    @abstractmethod
    def mix(self, op: Mix, vector: Tensor, seed: str) -> None:
        """Overwrite `vector` with its mixed values. `seed` is the same on all workers, and new in each exchange."""

    def _new_codec(self, vector: Tensor, span: slice) -> ShardCodec:
        context = self._context
        self._codecs.append(
            ShardCodec(context.compression, vector, span, self._tensor_sizes, context.workspace(vector))
        )
        return self._codecs[-1]

    def _transfer(self, outgoing: list[Messages], incoming: list[dict[int, int]]) -> list[Messages]:
        """Send the messages of all chunks in one round, and return those that arrive, with the sizes `incoming`."""
        join = cache(lambda *parts: torch.cat(parts) if len(parts) > 1 else parts[0])  # peers may share a message
        joined = {peer: join(*(chunk[peer] for chunk in outgoing)) for peer in outgoing[0]}
        sizes = {peer: [chunk[peer] for chunk in incoming] for peer in incoming[0]}
        receive = self._context.neighbours.start_messages(joined, {peer: sum(sizes[peer]) for peer in sizes}, Scratch())
        received: list[Messages] = [{} for _ in incoming]
        for peer, message in receive().items():
            for chunk, part in zip(received, message.split_with_sizes(sizes[peer]), strict=True):
                chunk[peer] = part.clone() if part.storage_offset() % _ALIGNMENT else part
        return received

    def _decode(self, codec: ShardCodec, message: Tensor, like: Tensor) -> Tensor:
        decoded = codec.decode(message, like).to(summation_dtype(like.dtype))
        if codec.compressor.has_range:
            self._context.on_range(as_tensor(codec.compressor.out_of_range))
        return decoded

    def state_dict(self) -> dict[str, Any]:
        return {"compressors": [codec.compressor.state_dict() for codec in self._codecs]}

    def load_state_dict(self, state: dict[str, Any], vector: Tensor) -> None:
        if (shards := len(state["compressors"])) != len(self._codecs):  # a checkpoint may have other chunks
            self._create_codecs(vector, len(self._chunks) * shards // len(self._codecs))
        for codec, saved in zip(self._codecs, state["compressors"], strict=True):
            codec.compressor.load_state_dict(saved)


def _neighbour_rounds(op: Mix, message_bytes: list[int], vector_bytes: int) -> list[slice]:
    """Return the shards of each round. One round suffices unless a worker would receive more than a vector's bytes."""
    in_degree = int(np.bincount(op.messages[0]).max(initial=1))
    shards = max(1, len(message_bytes) * vector_bytes // max(1, in_degree * sum(message_bytes)))
    return [slice(first, first + shards) for first in range(0, len(message_bytes), shards)]


class NeighbourMixing(CompressedMixing):
    """v <- v + K Q(v) - Q(v). The rounding errors stay with their workers, so they do not move the mean."""

    name = "NeighbourMixing"
    is_all_reduce = False

    def mix(self, op: Mix, vector: Tensor, seed: str) -> None:
        for shards in _neighbour_rounds(op, [codec.nbytes for codec in self._codecs], vector.nbytes):
            self._mix_shards(op, vector, seed, self._codecs[shards])

    def _mix_shards(self, op: Mix, vector: Tensor, seed: str, codecs: list[ShardCodec]) -> None:
        traffic = MixingTraffic(op, sum(codec.nbytes for codec in codecs), is_all_reduce=False)
        self._context.neighbours.report(traffic)
        edges = list(zip(*traffic.senders_and_receivers(), strict=True))
        senders = [sender for sender, receiver in edges if receiver == self._rank]
        receivers = [receiver for sender, receiver in edges if sender == self._rank]
        coefficients = op.matrix[self._rank + 1, 1:].tolist()
        if not senders and not receivers:
            return
        sent = [codec.encode(vector[codec.span], seed) for codec in codecs]
        sizes = [dict.fromkeys(senders, codec.nbytes) for codec in codecs]
        received = self._transfer([dict.fromkeys(receivers, message) for message in sent], sizes)
        for codec, own_message, messages in zip(codecs, sent, received, strict=True):
            values = vector[codec.span]
            own = codec.decode_own(own_message, values)
            change = torch.zeros_like(values, dtype=summation_dtype(values.dtype))
            for sender, message in messages.items():
                change.add_(self._decode(codec, message, values) - own, alpha=coefficients[sender])
            values.add_(change, alpha=self._step_size)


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
        sizes = [{peer: chunk[peer].nbytes for peer in peers if peer in chunk} for chunk in self._chunks]
        replies = self._reduce_scatter(vector, peers, seed)
        for chunk, received in zip(self._chunks, self._transfer(replies, sizes), strict=True):
            for owner, reply in received.items():
                self._receive_reply(chunk[owner], vector, reply)

    def _reduce_scatter(self, vector: Tensor, peers: list[int], seed: str) -> list[Messages]:
        """Run the first round, and return this worker's replies for each chunk."""
        shards, sizes = [], []
        for chunk in self._chunks:
            shards.append({peer: self._send_shard(chunk[peer], vector, seed) for peer in peers if peer in chunk})
            sizes.append(dict.fromkeys(peers, chunk[self._rank].nbytes) if self._rank in chunk else {})
        return [
            self._reduce(chunk[self._rank], vector, received, seed) if received else {}
            for chunk, received in zip(self._chunks, self._transfer(shards, sizes), strict=True)
        ]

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

    name = "UpdateMean"

    def __init__(self, context: CompressionContext, vector: Tensor, tensor_sizes: Sequence[int]) -> None:
        super().__init__(context, vector, tensor_sizes)
        self._error = torch.zeros_like(vector)
        self._monitor = ErrorFeedbackMonitor(self._error, context.warn)

    def mix(self, op: Mix, vector: Tensor, seed: str) -> None:
        self._monitor.observe(vector)
        super().mix(op, vector, seed)

    def take_error(self, vector: Tensor) -> None:
        """Move e into `vector`, whose owner then sends it as a part of its next update."""
        vector.add_(self._error)
        self._error.zero_()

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

    def load_state_dict(self, state: dict[str, Any], vector: Tensor) -> None:
        super().load_state_dict(state, vector)
        self._error.copy_(state["error"])


class WeightMean(_CompressedAllReduce):
    """v <- v + Q(mean of Q(v) - Q(v)). Each reply's error goes to the next worker, so the mean does not move."""

    name = "WeightMean"

    def _create_codecs(self, vector: Tensor, chunks: int | None = None) -> None:
        super()._create_codecs(vector, chunks)
        own_codecs = [chunk[self._rank] for chunk in self._chunks if self._rank in chunk]
        self._reply_codecs = {
            codec: [self._new_codec(vector, codec.span) for _ in range(self._context.workers - 1)]
            for codec in own_codecs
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

    name = "ModuloMean"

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

    def load_state_dict(self, state: dict[str, Any], vector: Tensor) -> None:
        super().load_state_dict(state, vector)
        self._errors = state["errors"]


def choose_mixing(op: Mix, compression: Compression, of_weights: bool) -> type[CompressedMixing]:
    """Return the algorithm for a matrix. `of_weights` is False for the tensors that a rule passes to `mix`."""
    workers = len(op.rows) - 1
    if workers == 1 or not op.is_uniform or (of_weights and workers == 2):
        return NeighbourMixing
    if not of_weights:
        return UpdateMean
    return ModuloMean if compression.sizer.has_range else WeightMean
