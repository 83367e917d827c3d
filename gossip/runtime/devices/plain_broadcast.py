"""Broadcast of plain Python values. torch's `broadcast_object_list` would run any code that arrives on a socket."""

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
    """Return the value of the group's rank `source`. It travels on the CPU, so no rank waits for its GPU.

    Args:
        value: None, a number, a string or bytes, or tuples, lists, sets and dictionaries of them.
    """
    sends = group.rank() == source
    encoded = bytearray(pickle.dumps(value) if sends else b"")
    length = torch.tensor(len(encoded), device="cpu")
    dist.broadcast(length, group=group, group_src=source)
    if not sends:
        encoded = bytearray(int(length))
    dist.broadcast(torch.frombuffer(encoded, dtype=torch.uint8), group=group, group_src=source)
    return value if sends else _PlainUnpickler(io.BytesIO(encoded)).load()
