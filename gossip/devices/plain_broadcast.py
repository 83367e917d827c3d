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


def broadcast_plain(value: Any, group: dist.ProcessGroup) -> Any:
    """Return the value of the group's first rank. It travels on the CPU, so no rank waits for its GPU.

    Args:
        value: None, a number, a string or bytes, or tuples, lists, sets and dictionaries of them.
    """
    first = group.rank() == 0
    encoded = bytearray(pickle.dumps(value) if first else b"")
    length = torch.tensor(len(encoded), device="cpu")
    dist.broadcast(length, group=group, group_src=0)
    if not first:
        encoded = bytearray(int(length))
    dist.broadcast(torch.frombuffer(encoded, dtype=torch.uint8), group=group, group_src=0)
    return value if first else _PlainUnpickler(io.BytesIO(encoded)).load()
