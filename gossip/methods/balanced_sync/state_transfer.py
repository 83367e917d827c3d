"""Broadcasts the training state to workers that are joining or have fallen behind."""

from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.transports.transfer_progress import show_progress
from gosgd.gossip.methods.balanced_sync.group import QuorumGroup
from gosgd.gossip.weights.state_tree import from_tree, to_tree
from gosgd.gossip.weights.tensor_pieces import digest

_CHUNK_BYTES = 32 << 20
_MIN_DIGEST_BYTES = 64 << 10
"""Smaller tensors are sent without first comparing them."""


def transfer_state(group: QuorumGroup, source: int, state: Any, receives: bool) -> Any:
    """Broadcast a nested state dict. All workers in the group must call this.

    Receivers stage the tensors in host memory, so their current state stays intact if the source fails midway.

    Args:
        source: group rank of the sender.
        state: the state of the sender, or that of a receiver. Tensors that all receivers already have are not sent.
        receives: whether this worker needs the state. If False, the result is None.

    Raises:
        GroupBrokenError: a worker failed during the transfer.
    """
    is_source = group.rank == source
    tree, own_tensors = to_tree(state)
    tensors: dict[str, Any] = {**own_tensors}
    layouts = [(name, str(tensor.dtype), tensor.shape) for name, tensor in tensors.items()]
    digests = {name: digest(tensor) for name, tensor in tensors.items() if tensor.nbytes >= _MIN_DIGEST_BYTES}
    gathered = group.gather([(tree, layouts) if is_source else None, digests, receives])
    (tree, layouts), source_digests, _ = gathered[source]
    receiver_digests = [digests for _, digests, is_receiver in gathered if is_receiver]
    sizes = {}
    for name, dtype_name, shape in layouts:
        dtype = getattr(torch, dtype_name.removeprefix("torch."))
        is_known = name in source_digests and all(other.get(name) == source_digests[name] for other in receiver_digests)
        if not is_known:
            sizes[name] = torch.Size(shape).numel() * dtype.itemsize
        if receives:
            staged = torch.empty(shape, dtype=dtype, device="cpu")
            tensors[name] = staged.copy_(tensors[name].detach()) if is_known else staged
    with show_progress("the training state", sum(sizes.values()), enabled=receives):
        for name, nbytes in sizes.items():
            _broadcast_bytes(group, source, tensors[name] if nbytes and (is_source or receives) else None, nbytes)
    return from_tree(tree, tensors) if receives else None


def _broadcast_bytes(group: QuorumGroup, source: int, tensor: Tensor | None, nbytes: int) -> None:
    tensor_bytes = None if tensor is None else _as_bytes(tensor)
    for start in range(0, nbytes, _CHUNK_BYTES):
        if tensor_bytes is None:
            chunk = torch.empty(min(_CHUNK_BYTES, nbytes - start), dtype=torch.uint8, device="cpu")
        else:
            chunk = tensor_bytes[start : start + _CHUNK_BYTES].cpu()
        group.broadcast(chunk, source)


def _as_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().contiguous().view(-1).view(torch.uint8)
