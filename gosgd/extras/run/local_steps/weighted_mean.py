"""Averages the ranks' weights, weighted by their push-sum mass, with a bucketed all-reduce."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.collectives.roll_call import Team
from gosgd.gossip.weights.tensor_pieces import as_integers, checksum, iter_chunks
from gosgd.gossip.weights.weight_means import summation_dtype, weighted_sum

_BUCKET_ELEMENTS = 1 << 21
_MAX_IN_FLIGHT = 2
"""Number of all-reduces that may be in flight while the next bucket is filled."""


class TensorLayout(NamedTuple):
    """A tensor's metadata. Only non-trainable tensors have a `checksum`, to find those identical on all ranks."""

    shape: torch.Size
    dtype: torch.dtype
    checksum: int | None


class Contribution(NamedTuple):
    """A rank's push-sum mass and tensor metadata, sent before the all-reduce. A rank with mass 0 only receives."""

    mass: int
    layouts: dict[str, TensorLayout]

    @classmethod
    def of(cls, tensors: Mapping[str, Tensor], mass: int) -> Contribution:
        layouts = {
            name: TensorLayout(tensor.shape, tensor.dtype, None if tensor.requires_grad else int(checksum(tensor)))
            for name, tensor in (tensors.items() if mass else ())
        }
        return cls(mass, layouts)


class _Term(NamedTuple):
    """A tensor chunk and this rank's coefficient in the sum. `values` is a meta tensor if the rank lacks the tensor."""

    values: Tensor
    factor: float


def weighted_mean(
    team: Team, contributions: Sequence[Contribution], tensors: Mapping[str, Tensor], in_place: bool
) -> None:
    """Compute the mass-weighted mean of `tensors` over the live ranks in `team`.

    Integer tensors such as counters take the values of the lowest rank, as with DDP. Non-trainable tensors that are
    identical on all ranks stay bitwise unchanged, including the infinities in a mask.

    Args:
        contributions: one per member of `team`, in rank order.
        in_place: whether to overwrite `tensors` with the mean. If False, this rank only contributes.

    Raises:
        GroupBrokenError: the all-reduce failed. Some tensors may already have been overwritten.
    """
    if team.group.size == 1:
        return
    device = team.device_for(next(iter(tensors.values())).device)
    running: deque[tuple[Callable[[], None], Tensor, list[tuple[_Term, Tensor]]]] = deque()
    free: list[Tensor] = []

    def complete_oldest() -> None:
        wait, memory, views = running.popleft()
        wait()
        for piece, view in views:
            if in_place and not piece.values.is_meta:
                with torch.inference_mode(piece.values.is_inference()):
                    piece.values.copy_(view)
        free.append(memory)

    for dtype, bucket in _buckets(_pieces(contributions, team.group.rank, tensors)):
        sizes = [piece.values.numel() for piece in bucket]
        free[:] = [memory for memory in free if memory.dtype == dtype and len(memory) >= sum(sizes)]
        with torch.inference_mode(False):
            memory = free.pop() if free else torch.empty(sum(sizes), dtype=dtype, device=device)
        flat = memory[: sum(sizes)]
        views = [(one, part.view(one.values.shape)) for one, part in zip(bucket, torch.split(flat, sizes), strict=True)]
        for piece, view in views:
            if not piece.factor:
                view.zero_()
            elif piece.factor == 1:
                view.copy_(piece.values)
            else:
                weighted_sum([piece.values], [piece.factor], out=view)
        running.append((team.group.begin_sum(flat), memory, views))
        if len(running) > _MAX_IN_FLIGHT:
            complete_oldest()
    while running:
        complete_oldest()
    if device.type != "cpu":  # an NCCL all-reduce can return garbage if another rank aborted it
        team.group.barrier()
    team.operations += 1


def _pieces(
    contributions: Sequence[Contribution], own: int, tensors: Mapping[str, Tensor]
) -> Iterator[tuple[torch.dtype, _Term]]:
    """Yield the chunks of all tensors in the same order on every rank, each with the dtype used to sum it."""
    for name in dict.fromkeys(name for one in contributions for name in one.layouts):
        layouts = {index: one.layouts[name] for index, one in enumerate(contributions) if name in one.layouts}
        first = layouts[min(layouts)]
        masses = {index: contributions[index].mass for index, one in layouts.items() if one[:2] == first[:2]}
        tensor = tensors.get(name)
        if tensor is None or (tensor.shape, tensor.dtype) != first[:2]:
            tensor = torch.empty(first.shape, dtype=first.dtype, device="meta")
        is_constant = first.checksum is not None and all(layouts[index] == first for index in masses)
        if is_constant or not first.dtype.is_floating_point or first.dtype.itemsize == 1:
            values, factor = as_integers(tensor.data), float(own == min(layouts))
            dtype = torch.int64 if values.element_size() == 8 else torch.int32
        else:
            values, factor = tensor.data, masses.get(own, 0) / sum(masses.values())
            dtype = summation_dtype(first.dtype)
        yield from ((dtype, _Term(piece, factor)) for piece in iter_chunks(values))


def _buckets(typed: Iterator[tuple[torch.dtype, _Term]]) -> Iterator[tuple[torch.dtype, list[_Term]]]:
    buckets: dict[torch.dtype, list[_Term]] = {}
    sizes: dict[torch.dtype, int] = {}
    for dtype, piece in typed:
        buckets.setdefault(dtype, []).append(piece)
        sizes[dtype] = sizes.get(dtype, 0) + piece.values.numel()
        if sizes[dtype] >= _BUCKET_ELEMENTS:
            del sizes[dtype]
            yield dtype, buckets.pop(dtype)
    yield from buckets.items()
