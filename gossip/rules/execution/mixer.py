"""Implements the `mix` function that is passed to the hooks of an update rule."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

import torch
from torch import Tensor

from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.compression.base import Compressor
from gosgd.gossip.rules.execution.block_compression import BlockCompression
from gosgd.gossip.rules.execution.call_check import CallCheck
from gosgd.gossip.rules.execution.loading import NO_MIX_MESSAGE
from gosgd.gossip.schedules.neighbour_exchange import NeighbourExchange
from gosgd.gossip.weights.weight_means import summation_dtype
from gosgd.utils.errors import ConfigError


@dataclass(frozen=True)
class Mixer:
    """The `mix` argument of an `UpdateRule` method, which averages or gathers tensors across neighbouring workers.

    Attributes:
        where: the calling method and training step, for error messages.
        calls: checks that all workers make the same `mix` calls; None with a single worker.
        sent_as_given: the calls so far to which `compression` cannot apply.
    """

    where: str
    move: Mix
    rank: int
    neighbours: NeighbourExchange
    calls: CallCheck | None
    compression: BlockCompression | None = None
    sent_as_given: list[str] = field(default_factory=list)

    def __call__(self, *tensors: Tensor, decode: Callable[..., Tensor] | None = None) -> Tensor:
        self._check_call(tensors, decode)
        if decode is not None:
            self.sent_as_given.append("mix with decode")
            return self._mix_decoded(tensors, decode)
        return self._mix(tensors[0].detach().clone(memory_format=torch.contiguous_format))

    def in_place(self, tensor: Tensor) -> Tensor:
        self._check_call([tensor], None)
        return self._mix(tensor)

    def take_unsent(self, tensor: Tensor) -> Tensor:
        if self.compression is not None:
            self.compression.take_unsent(tensor.view(-1))
        return tensor

    def _mix(self, tensor: Tensor) -> Tensor:
        vector = tensor.view(-1)
        if self.compression is not None and self.compression.applies_to(vector):
            self.compression.mix(self.move, vector)
        else:
            self.neighbours.mix(self.move, {self.rank + 1: vector})
        return tensor

    def _check_call(self, tensors: Sequence[Tensor], decode: Callable[..., Tensor] | None) -> None:
        call = f"mix({', '.join(map(describe_tensor, tensors))}{', decode' if decode else ''}) in {self.where}"
        _check_tensors(call, tensors)
        if decode is None and (len(tensors) > 1 or not tensors[0].is_floating_point()):
            raise ConfigError(
                f"rule: got {call}, expected one floating-point tensor, or decode= to compute one from the arguments"
                " of mix"
            )
        self._compare(call)

    @property
    def compressor(self) -> Compressor | None:
        return None if self.compression is None else self.compression.compressor()

    @property
    def peers(self) -> list[int]:
        readers, sources = self.move.messages
        return sorted(int(row) - 1 for row in readers[sources == self.rank + 1])

    def gather(self, tensor: Tensor | Mapping[int, Tensor]) -> dict[int, Tensor]:
        self.sent_as_given.append("mix.gather")
        if isinstance(tensor, Mapping):
            return self._gather_individual(tensor)
        call = f"mix.gather({describe_tensor(tensor)}) in {self.where}"
        _check_tensors(call, [tensor])
        self._compare(call)
        gathered = {self.rank: tensor.clone()}
        for row, received in self.neighbours.gather(self.move, _pack([tensor])):
            (gathered[row - 1],) = _unpack(received, [tensor])
        return dict(sorted(gathered.items()))

    def _gather_individual(self, by_peer: Mapping[int, Tensor]) -> dict[int, Tensor]:
        if set(by_peer) != set(self.peers):
            raise ConfigError(
                f"rule: got mix.gather with the keys {list(by_peer)} in {self.where} on worker {self.rank}, expected"
                f" one tensor for each of mix.peers, which are {self.peers}"
            )
        tensors = list(by_peer.values())
        descriptions = sorted(set(map(describe_tensor, tensors)))
        call = f"mix.gather({{rank: {' or '.join(descriptions)}}}) in {self.where}"
        if tensors:
            _check_tensors(call, tensors)
        if len(descriptions) > 1:
            raise ConfigError(f"rule: got {call}, expected the same shape and dtype for all peers")
        if not len(self.move.messages[0]):
            return {}
        like = self._message_template(tensors)
        self._compare(f"mix.gather({{rank: {describe_tensor(like)}}}) in {self.where}")
        messages = {peer: _pack([tensor]) for peer, tensor in by_peer.items()}
        received = self.neighbours.gather(self.move, like.new_empty(like.nbytes, dtype=torch.uint8), messages)
        return dict(sorted((row - 1, _unpack(message, [like])[0]) for row, message in received))

    def _message_template(self, tensors: list[Tensor]) -> Tensor:
        """Return a tensor like those that are sent. A worker that sends none learns the shape from one that does."""
        senders = {int(row) - 1 for row in self.move.messages[1]}
        if self.calls is None or len(senders) == len(self.move.rows) - 1:
            return tensors[0]
        self._compare(f"mix.gather({{rank: tensor}}) in {self.where}")
        description = self.calls.broadcast(describe_tensor(tensors[0]) if tensors else "", min(senders))
        if tensors:
            return tensors[0]
        dtype, bracket, shape = description.partition("[")
        return torch.empty(json.loads(bracket + shape), dtype=getattr(torch, dtype), device=self.neighbours.device)

    def _compare(self, call: str) -> None:
        if self.calls is not None:
            row = self.rank + 1
            readers, sources = self.move.messages
            self.calls.announce(call, [int(peer) - 1 for peer in (*sources[readers == row], *readers[sources == row])])
            self.calls.wait()

    def _mix_decoded(self, tensors: Sequence[Tensor], decode: Callable[..., Tensor]) -> Tensor:
        coefficients = self.move.matrix[self.rank + 1].tolist()
        message = _pack(tensors)
        local_term = decode(*_unpack(message, tensors))
        if not isinstance(local_term, Tensor) or not local_term.is_floating_point():
            raise ConfigError(
                f"rule: got {describe_tensor(local_term)} from decode in {self.where}, expected a floating-point tensor"
            )
        dtype = local_term.dtype
        total: Tensor = local_term.to(summation_dtype(dtype)) * coefficients[self.rank + 1]
        del local_term  # free this model-sized tensor before decoding the next message
        for source, received in self.neighbours.gather(self.move, message):
            total.add_(decode(*_unpack(received, tensors)), alpha=coefficients[source])
        return total.to(dtype)


@dataclass(frozen=True)
class NoMixer:
    """Placeholder for `mix` that raises an error where a worker must not wait for its peers."""

    reason: str = NO_MIX_MESSAGE

    def __call__(self, *tensors: Tensor, **options: object) -> NoReturn:
        raise ConfigError(f"rule: {self.reason}")

    gather = in_place = __call__
    peers = compressor = property(__call__)


def _check_tensors(call: str, tensors: Sequence[Tensor]) -> None:
    if not all(isinstance(tensor, Tensor) and tensor.layout == torch.strided for tensor in tensors):
        raise ConfigError(f"rule: got {call}, expected dense tensors; send a number as torch.tensor(number)")
    if not any(tensor.numel() for tensor in tensors):
        raise ConfigError(f"rule: got {call}, expected at least one element in the tensors passed to mix")


def describe_tensor(value: object) -> str:
    """Format a tensor's dtype and shape, such as `float32[10]`. Other values are shown by type name."""
    if not isinstance(value, Tensor):
        return type(value).__name__
    return f"{str(value.dtype).removeprefix('torch.')}{list(value.shape)}"


def _pack(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors into one byte tensor, so that each neighbour gets a single message."""
    dense = [tensors[0].new_empty(tensor.shape, dtype=tensor.dtype).copy_(tensor) for tensor in tensors]
    return torch.cat([tensor.view(-1).view(torch.uint8) for tensor in dense])


def _unpack(message: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Invert `_pack`. The results are copies, because a view needs aligned memory and `decode` may change them."""
    parts = torch.split(message, [tensor.nbytes for tensor in like])
    return [
        part.to(tensor.device, copy=True).view(tensor.dtype).view(tensor.shape)
        for part, tensor in zip(parts, like, strict=True)
    ]
