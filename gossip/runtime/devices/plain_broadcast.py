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


def send_state(state: dict[str, Any], group: dist.ProcessGroup, destination: int) -> None:
    """Send built-in values and tensors to a single group rank, through the CPU."""
    buffer = io.BytesIO()
    torch.save(state, buffer)
    encoded = torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)
    for tensor in (torch.tensor(len(encoded), device="cpu"), encoded):
        dist.send(tensor, group=group, group_dst=destination)


def receive_state(group: dist.ProcessGroup, source: int) -> Any:
    length = torch.tensor(0, device="cpu")
    dist.recv(length, group=group, group_src=source)
    encoded = bytearray(int(length))
    dist.recv(torch.frombuffer(encoded, dtype=torch.uint8), group=group, group_src=source)
    return torch.load(io.BytesIO(encoded), map_location="cpu", weights_only=True)
