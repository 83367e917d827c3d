"""Broadcasts built-in Python values safely. torch's `broadcast_object_list` can unpickle arbitrary code."""

from __future__ import annotations

import io
import pickle
from typing import Any, NoReturn

import torch
import torch.distributed as dist


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        raise pickle.UnpicklingError(
            f"got {module}.{name} in a broadcast from another process, expected only None, numbers, strings, bytes"
            " and built-in containers of them"
        )


def broadcast_plain(value: Any, group: dist.ProcessGroup, source: int = 0) -> Any:
    """Broadcast `value` from group rank `source`, using CPU tensors to avoid a GPU synchronization.

    Only None, numbers, strings, bytes and built-in containers of them are supported.
    """
    is_source = group.rank() == source
    encoded = bytearray(pickle.dumps(value) if is_source else b"")
    length = torch.tensor(len(encoded), device="cpu")
    dist.broadcast(length, group=group, group_src=source)
    if not is_source:
        encoded = bytearray(int(length))
    dist.broadcast(torch.frombuffer(encoded, dtype=torch.uint8), group=group, group_src=source)
    return value if is_source else _PlainUnpickler(io.BytesIO(encoded)).load()
