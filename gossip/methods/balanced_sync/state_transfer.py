"""Broadcasts the training state to workers that are joining or have fallen behind."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.methods.balanced_sync.group import QuorumGroup
from gosgd.gossip.weights.state_tree import from_tree, to_tree

_CHUNK_BYTES = 32 << 20


def transfer_state(group: QuorumGroup, source: int, state: Any, receives: bool) -> Any:
    """Broadcast a nested state dict. All workers in the group must call this.

    Receivers stage the tensors in host memory, so their current state stays intact if the source fails midway.

    Args:
        source: group rank of the sender. `state` is ignored on all other ranks.
        receives: whether this worker needs the state. If False, the result is None.

    Raises:
        GroupBrokenError: a worker failed during the transfer.
    """
    is_source = group.rank == source
    tensors: dict[str, Any] = {}
    metadata = None
    if is_source:
        tree, tensors = to_tree(state)
        metadata = tree, [(name, str(tensor.dtype), tensor.shape) for name, tensor in tensors.items()]
    tree, layouts = group.gather(metadata)[source]
    for name, dtype_name, shape in layouts:
        dtype = getattr(torch, dtype_name.removeprefix("torch."))
        if receives:
            tensors[name] = torch.empty(shape, dtype=dtype, device="cpu")
        nbytes = torch.Size(shape).numel() * dtype.itemsize
        tensor_bytes = _as_bytes(tensors[name]) if nbytes and (is_source or receives) else None
        for start in range(0, nbytes, _CHUNK_BYTES):
            if tensor_bytes is None:
                chunk = torch.empty(min(_CHUNK_BYTES, nbytes - start), dtype=torch.uint8, device="cpu")
            else:
                chunk = tensor_bytes[start : start + _CHUNK_BYTES].cpu()
            group.broadcast(chunk, source)
    return from_tree(tree, tensors) if receives else None


def _as_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().contiguous().view(-1).view(torch.uint8)
