"""A gather-and-broadcast all-reduce for M workers on one host. It sends 2 M messages, while gloo's ring sends 4 M^2."""

# Do not use `from __future__ import annotations`: DDP checks a communication hook's annotations at runtime.
import math

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import GradBucket

_MAX_GATHERED_BYTES = 2**28
_GLOO_SEGMENT_BYTES = 2**20


def central_all_reduce(tensor: Tensor, group: dist.ProcessGroup | None) -> None:
    """Sum a contiguous tensor on rank 0 and broadcast it. The result is bitwise identical to `dist.all_reduce`."""
    workers = dist.get_world_size(group)
    if not tensor.is_cpu or not 0 < workers * tensor.nbytes <= _MAX_GATHERED_BYTES:
        dist.all_reduce(tensor, group=group)
        return
    flat = tensor.view(-1)
    if dist.get_rank(group) == 0:
        segments_per_chunk = max(2, math.ceil(flat.nbytes / _GLOO_SEGMENT_BYTES / workers))
        chunk_size = segments_per_chunk * math.ceil(len(flat) / (segments_per_chunk * workers))
        terms = flat.new_zeros(workers, workers * chunk_size)
        dist.gather(flat, list(terms[:, : len(flat)]), group=group, group_dst=0)
        flat.copy_(_sum_in_ring_order(terms.view(workers, workers, chunk_size)).view(-1)[: len(flat)])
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


def _sum_in_ring_order(terms: Tensor) -> Tensor:
    """Sum [rank, chunk, element] over the ranks as gloo does: chunk c in the cyclic order c - 1, c - 2, ..., c."""
    chunks = torch.arange(len(terms), device="cpu")
    total = terms[chunks - 1, chunks]
    for distance in range(2, len(terms) + 1):
        total += terms[chunks - distance, chunks]
    return total
