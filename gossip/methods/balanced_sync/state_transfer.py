"""Sends the state of the training from one member of a group to those that lack it."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.methods.balanced_sync.group import QuorumGroup
from gosgd.gossip.weights.state_tree import from_tree, to_tree

_PIECE_BYTES = 32 << 20


def transfer_state(group: QuorumGroup, source: int, state: Any, receives: bool) -> Any:
    """Broadcast nested state. All members call this.

    A receiver collects the tensors in host memory, so that its own state stays whole if the source dies meanwhile.

    Args:
        source: rank in the group of the member that passes `state`; that of the others is ignored.
        receives: whether this member wants the state. Otherwise the result is None.

    Raises:
        GroupBrokenError: a member is lost.
    """
    is_source = group.rank == source
    tensors: dict[str, Any] = {}
    description = None
    if is_source:
        tree, tensors = to_tree(state)
        description = tree, [(name, str(tensor.dtype), tensor.shape) for name, tensor in tensors.items()]
    tree, layouts = group.gather(description)[source]
    for name, dtype_name, shape in layouts:
        dtype = getattr(torch, dtype_name.removeprefix("torch."))
        if receives:
            tensors[name] = torch.empty(shape, dtype=dtype, device="cpu")
        size = torch.Size(shape).numel() * dtype.itemsize
        whole = _bytes_of(tensors[name]) if size and (is_source or receives) else None
        for start in range(0, size, _PIECE_BYTES):
            if whole is None:
                piece = torch.empty(min(_PIECE_BYTES, size - start), dtype=torch.uint8, device="cpu")
            else:
                piece = whole[start : start + _PIECE_BYTES].cpu()
            group.broadcast(piece, source)
    return from_tree(tree, tensors) if receives else None


def _bytes_of(tensor: Tensor) -> Tensor:
    return tensor.detach().contiguous().view(-1).view(torch.uint8)
