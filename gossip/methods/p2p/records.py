"""The wire format of `p2p`: a JSON header, followed by the raw bytes of each tensor. Nothing is pickled."""

import json
import math
import struct
from enum import IntEnum
from typing import Any, cast

import torch
from torch import Tensor

from gosgd.gossip.communication.queue.channels import Bytes
from gosgd.gossip.weights.state_tree import from_tree, to_tree

_PREFIX = struct.Struct("<BI")  # the kind, and the length of the JSON text
_ALIGNMENT = 16
_DTYPE_NAMES = {
    dtype: str(dtype).removeprefix("torch.") for dtype in vars(torch).values() if type(dtype) is torch.dtype
}
_DTYPES = {name: dtype for dtype, name in _DTYPE_NAMES.items()}


class Kind(IntEnum):
    """The purpose of a record."""

    MESSAGE = 0  # from a rule's `link.send`
    WEIGHT_REQUEST = 1  # from a worker that has restarted or diverged
    WEIGHTS = 2
    RESET = 3  # the sender has dropped messages, and drops more until it gets a RESET_DONE
    RESET_DONE = 4
    FINAL_WEIGHTS = 5  # a part of a leaving worker's weights, for the final mean


def encode(kind: Kind, fields: dict[str, Any], device: torch.device) -> list[Bytes]:
    """Return the header and the payloads of a record. Contiguous tensors are not copied. `device` is the model's.

    Raises:
        UserError: a field has an unsupported type.
    """
    tree, found = to_tree(fields)
    # With the largest elements first, every tensor is aligned without padding.
    tensors = sorted(cast(dict[str, Tensor], found).items(), key=lambda item: -item[1].element_size())
    layout = [(name, _DTYPE_NAMES[item.dtype], item.shape, int(item.device == device)) for name, item in tensors]
    text = json.dumps([tree, layout], separators=(",", ":")).encode()
    text += b" " * (-(_PREFIX.size + len(text)) % _ALIGNMENT)
    return [_PREFIX.pack(kind, len(text)) + text, *(_as_bytes(tensor) for _, tensor in tensors if tensor.numel())]


def _as_bytes(tensor: Tensor) -> Bytes:
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    data = dense.as_strided([dense.numel()], [1]).view(torch.uint8)
    return data.numpy() if data.is_cpu else data


def decode(record: Bytes, device: torch.device) -> tuple[Kind, dict[str, Any]]:
    """Invert `encode`. Tensors from the sender's model device move to `device`; CPU tensors are views of `record`."""
    kind, text_length = _PREFIX.unpack_from(record)
    offset = _PREFIX.size + text_length
    tree, layout = json.loads(bytes(record[_PREFIX.size : offset]))
    tensors = {}
    for name, dtype_name, shape, is_on_device in layout:
        dtype = _DTYPES[dtype_name]
        if count := math.prod(shape):
            tensor = torch.frombuffer(record, dtype=dtype, count=count, offset=offset).view(shape)
        else:
            tensor = torch.empty(shape, dtype=dtype, device="cpu")
        tensors[name] = tensor.to(device) if is_on_device else tensor
        offset += tensor.nbytes
    return Kind(kind), from_tree(tree, tensors)
