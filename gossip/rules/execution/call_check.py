"""Checks that the workers make the same calls of `mix`, before any of them waits for a message that never comes.

A worker describes each call, and the end of each hook, to the next rank. If the workers disagree, then some worker is
in a call that its predecessor has not made, and raises an error. Calls are also compared with the neighbours in the
topology, because gloo aborts on a message of the wrong size and NCCL does not notice it. Unlike an all-reduce, this
does not make a worker wait for all others.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from gosgd.utils.errors import ConfigError

_DESCRIPTION_BYTES = 96
_MOST_PENDING = 256


class _CallComparison(NamedTuple):
    own: Tensor
    received: dict[int, tuple[Any, Tensor]]
    sends: list[Any]


class CallCheck:
    """The comparisons of one worker.

    Args:
        name: of the rule.
        group: a gloo group of all workers without other point-to-point messages.
    """

    def __init__(self, name: str, group: dist.ProcessGroup) -> None:
        self._name = name
        self._group = group
        self._pending: deque[_CallComparison] = deque()

    def announce(self, description: str, neighbours: Iterable[int] = ()) -> None:
        """Begin to compare what this worker does now, without waiting for the others."""
        group = self._group
        text = description.encode()
        if len(text) > _DESCRIPTION_BYTES:
            text = text[: _DESCRIPTION_BYTES - 12] + b"... %08x" % zlib.crc32(text)
        own = torch.frombuffer(bytearray(text.ljust(_DESCRIPTION_BYTES)), dtype=torch.uint8)
        received = {}
        # The predecessor comes first, because only it is certain to send something.
        for rank in dict.fromkeys([(group.rank() - 1) % group.size(), *neighbours]):
            theirs = torch.empty_like(own)
            received[rank] = group.recv([theirs], rank, 0), theirs
        sends = [group.send([own], rank, 0) for rank in {(group.rank() + 1) % group.size(), *neighbours}]
        self._pending.append(_CallComparison(own, received, sends))
        if len(self._pending) > _MOST_PENDING:
            self._check_oldest()

    def wait(self) -> None:
        """Finish all comparisons.

        Raises:
            ConfigError: another worker has done something else.
        """
        while self._pending:
            self._check_oldest()

    def _check_oldest(self) -> None:
        own, received, sends = self._pending.popleft()
        for rank, (work, theirs) in received.items():
            work.wait()
            if not torch.equal(own, theirs):
                raise ConfigError(
                    f"rule {self._name}: got {_text(own)} on worker {self._group.rank()}, but {_text(theirs)} on worker"
                    f" {rank}; expected the same calls of mix on all workers, with equal shapes and dtypes"
                )
        for work in sends:
            work.wait()


def _text(description: Tensor) -> str:
    return bytes(description.tolist()).decode().rstrip()
