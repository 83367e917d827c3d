"""A gather-and-broadcast all-reduce for M workers on one host. It sends 2 M messages, while gloo's ring sends 4 M^2."""

import math

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import GradBucket

_MAX_GATHERED_BYTES = 2**28
_GLOO_SEGMENT_BYTES = 2**20


def central_all_reduce(tensor: Tensor, group: dist.ProcessGroup | None) -> None:
    """Sum a contiguous tensor on rank 0 and broadcast it. The result is bitwise identical to `dist.all_reduce`."""
    world_size = dist.get_world_size(group)
    if not tensor.is_cpu or not 0 < world_size * tensor.nbytes <= _MAX_GATHERED_BYTES:
        dist.all_reduce(tensor, group=group)
        return
    flat = tensor.view(-1)
    if dist.get_rank(group) == 0:
        segments_per_chunk = max(2, math.ceil(flat.nbytes / _GLOO_SEGMENT_BYTES / world_size))
        chunk_size = segments_per_chunk * math.ceil(len(flat) / (segments_per_chunk * world_size))
        rank_tensors = flat.new_zeros(world_size, world_size * chunk_size)
        dist.gather(flat, list(rank_tensors[:, : len(flat)]), group=group, group_dst=0)
        flat.copy_(_sum_in_ring_order(rank_tensors.view(world_size, world_size, chunk_size)).view(-1)[: len(flat)])
    else:
        dist.gather(flat, group=group, group_dst=0)
    dist.broadcast(flat, group=group, group_src=0)


def central_average_hook(group: dist.ProcessGroup | None, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    """DDP communication hook that averages a bucket with `central_all_reduce`."""
    gradients = bucket.buffer().mul_(1 / dist.get_world_size(group))  # multiply like DDP; dividing rounds differently
    central_all_reduce(gradients, group)
    future: torch.futures.Future[Tensor] = torch.futures.Future()
    future.set_result(gradients)
    return future


def _sum_in_ring_order(rank_tensors: Tensor) -> Tensor:
    """Sum a [rank, chunk, element] tensor over ranks in gloo's ring order: for chunk c, ranks c - 1, c - 2, etc."""
    chunk_indices = torch.arange(len(rank_tensors), device="cpu")
    total = rank_tensors[chunk_indices - 1, chunk_indices]
    for distance in range(2, len(rank_tensors) + 1):
        total += rank_tensors[chunk_indices - distance, chunk_indices]
    return total
