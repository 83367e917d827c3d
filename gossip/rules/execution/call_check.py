"""Detects mismatched `mix` calls between workers before they cause a deadlock.

Each worker sends a description of every `mix` call and hook exit to the next rank. If the workers disagree, at least
one differs from its predecessor and raises an error. Calls are also compared with the neighbours in the topology,
because gloo aborts on a message size mismatch and NCCL does not detect it. Unlike an all-reduce, this check does not
synchronize all workers.
"""

import zlib
from collections import deque
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.utils.errors import ConfigError
from gosgd.utils.unprofiled import unprofiled

_DESCRIPTION_BYTES = 96
_MAX_PENDING = 256


class _CallComparison(NamedTuple):
    own: Tensor
    received: dict[int, tuple[Any, Tensor]]
    sends: list[Any]


class CallCheck:
    """Checks that all workers make the same collective `mix` calls. `group` is a gloo group with no other P2P use."""

    def __init__(self, name: str, group: dist.ProcessGroup) -> None:
        self._name = name
        self._group = group
        self._pending: deque[_CallComparison] = deque()

    @unprofiled()
    def announce(self, description: str, neighbours: Iterable[int] = ()) -> None:
        """Send `description` to the neighbouring ranks and start receiving theirs, for `wait` to compare later."""
        group = self._group
        local_call = _encode(description)
        received = {}
        # Check the previous rank first: it is the only rank that is sure to send, even if the calls are mismatched.
        for rank in dict.fromkeys([(group.rank() - 1) % group.size(), *neighbours]):
            peer_call = torch.empty_like(local_call)
            received[rank] = group.recv([peer_call], rank, 0), peer_call
        sends = [group.send([local_call], rank, 0) for rank in {(group.rank() + 1) % group.size(), *neighbours}]
        self._pending.append(_CallComparison(local_call, received, sends))
        if len(self._pending) > _MAX_PENDING:
            self._check_oldest()

    def wait(self) -> None:
        """Wait for all pending comparisons. Raises `ConfigError` if another worker made a different call."""
        while self._pending:
            self._check_oldest()

    def broadcast(self, description: str, source: int) -> str:
        """Return the description that rank `source` passes. All workers must call this."""
        encoded = _encode(description)
        group = self._group
        # Not a collective, which in a background thread would race with those of the training thread.
        if group.rank() == source:
            works = [group.send([encoded], rank, 1) for rank in range(group.size()) if rank != source]
        else:
            works = [group.recv([encoded], source, 1)]
        for work in works:
            work.wait()
        return _decode(encoded)

    def _check_oldest(self) -> None:
        local_call, received, sends = self._pending.popleft()
        for rank, (work, peer_call) in received.items():
            work.wait()
            if not torch.equal(local_call, peer_call):
                raise ConfigError(
                    f"rule {self._name}: got {_decode(local_call)} on worker {self._group.rank()}, but"
                    f" {_decode(peer_call)} on worker {rank}; expected the same calls of mix on all workers, with equal"
                    " shapes and dtypes"
                )
        for work in sends:
            work.wait()


def _encode(description: str) -> Tensor:
    text = description.encode()
    if len(text) > _DESCRIPTION_BYTES:
        text = text[: _DESCRIPTION_BYTES - 12] + b"... %08x" % zlib.crc32(text)
    return torch.frombuffer(bytearray(text.ljust(_DESCRIPTION_BYTES)), dtype=torch.uint8)


def _decode(description: Tensor) -> str:
    return bytes(description.tolist()).decode().rstrip()
