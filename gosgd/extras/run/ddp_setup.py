"""The communication in DDP's constructor, reimplemented so that a restarted script can replay it."""

import zlib
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.distributed_c10d import _get_object_coll_device

from gosgd.gossip.weights.tensor_pieces import checksum
from gosgd.utils.errors import UserError

IGNORED = "_ddp_params_and_buffers_to_ignore"
"""The module attribute that lists the parameters and buffers that DDP ignores."""


def is_data_parallel(module: nn.Module, group: Any, mesh: Any) -> bool:
    """Return whether DDP's arguments describe pure data parallelism: a full replica on every rank of the job."""
    size = mesh.size() if mesh is not None else dist.get_world_size(group)
    is_sharded = any(type(parameter).__name__ == "DTensor" for parameter in module.parameters())
    return size == dist.get_world_size() and not is_sharded


def all_gather_integers(own: list[int]) -> list[list[int]]:
    """All-gather equally long lists of integers. `all_gather_object` would unpickle unauthenticated data."""
    tensor = torch.tensor(own, dtype=torch.int64, device=_get_object_coll_device())
    found = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(found, tensor)
    return [one.tolist() for one in found]


def take_weights_of_rank_0(module: nn.Module, with_buffers: bool = True) -> None:
    """Broadcast rank 0's weights, skipping tensors that are already equal, such as large pretrained weights."""
    ignored = getattr(module, IGNORED, ())
    named = (*module.named_parameters(), *(module.named_buffers() if with_buffers else ()))
    tensors = [one for name, one in named if name not in ignored and one.numel() and one.layout == torch.strided]
    shapes = [len(tensors), zlib.crc32(repr([tuple(tensor.shape) for tensor in tensors]).encode())]
    if any(other != shapes for other in all_gather_integers(shapes)):
        raise UserError("got models with different shapes on the ranks; DDP needs the same model on every rank")
    found = all_gather_integers([int(checksum(tensor)) for tensor in tensors])
    for index, tensor in enumerate(tensors):
        # A restarted process may have different random weights than before. It gets a peer's weights later.
        if any(other[index] != found[0][index] for other in found):
            dist.broadcast(tensor.detach(), 0)
