"""Broadcasts built-in Python values safely. torch's `broadcast_object_list` can unpickle arbitrary code."""

import io
import pickle
from typing import Any, NoReturn

import torch
import torch.distributed as dist

_LENGTH_BYTES = 8
_FIRST_BYTES = 1024
"""The first broadcast holds the length and the start of a value, so a step's small values need no second one."""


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
    encoded = pickle.dumps(value) if is_source else b""
    message = bytearray((len(encoded).to_bytes(_LENGTH_BYTES, "little") + encoded).ljust(_FIRST_BYTES))
    dist.broadcast(torch.frombuffer(message, dtype=torch.uint8, count=_FIRST_BYTES), group=group, group_src=source)
    if (size := _LENGTH_BYTES + int.from_bytes(message[:_LENGTH_BYTES], "little")) > _FIRST_BYTES:
        message = message.ljust(size)
        dist.broadcast(torch.frombuffer(message, dtype=torch.uint8, offset=_FIRST_BYTES), group=group, group_src=source)
    return value if is_source else _PlainUnpickler(io.BytesIO(message[_LENGTH_BYTES:])).load()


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
