"""The entries with which a checkpoint describes its flat vector, so that it can be averaged without the model."""

from typing import NotRequired, TypedDict

import torch
from torch import Tensor, nn

from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.gosgd.vector_gossip import VectorGossip
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard, ShardedTensorSlices, TensorSlice, local_part


class Layout(TypedDict):
    """Where a checkpoint has the entries of the model's state dict."""

    views: dict[str, tuple[list[int], list[int], int]]  # shape, strides and offset in the unsharded vector
    frozen: list[str]  # shared parameters outside the vector, which are stored only once they have changed
    buffers: NotRequired[list[str]]  # the views that are not parameters


def describe_layout(model: nn.Module, flat: FlatParameters) -> Layout:
    """With FSDP2, only the result of shard 0 is valid. That process writes the file's header."""
    layout = Layout(views={}, frozen=[], buffers=[])
    shard_starts = {part.tensor.data_ptr(): part.start for part in flat.whole(flat.vector).parts}
    starts = {id(info.tensor): span.start for info, span in zip(flat.tensors, flat.spans, strict=True)}
    local_ids = flat.local_ids()
    for name, value in model.state_dict(keep_vars=True).items():
        if isinstance(value, Tensor) and value in flat:
            view = local_part(value)
            start = shard_starts.get(view.data_ptr(), (view.data_ptr() - flat.vector.data_ptr()) // view.itemsize)
        elif id(value) in starts:  # the vector has a copy, for example because the dtypes differ
            is_channels_last = value.is_contiguous(memory_format=torch.channels_last)
            view = value if is_channels_last else torch.empty(value.shape, device="meta")
            start = starts[id(value)]
        else:
            if isinstance(value, nn.Parameter) and id(value) not in local_ids:
                layout["frozen"].append(name)
            continue
        layout["views"][name] = [*value.shape], [*view.stride()], start
        if not isinstance(value, nn.Parameter):
            layout["buffers"].append(name)
    return layout


def describe_masses(exchange: Exchange) -> ShardedTensorSlices | None:
    """Return GoSGD's masses as rows of (start, stop, mass) in the unsharded vector. They differ by block and shard."""
    if not isinstance(exchange, VectorGossip):
        return None
    flat, shard, masses = exchange.flat, exchange.job.shard or Shard(), exchange.algorithm.masses
    parts = flat.whole(flat.vector).parts
    rows = []
    for block, mass in enumerate(masses):
        span = exchange.transport.spec.part(block)
        for whole_start, values in parts:
            offset = int(values.storage_offset())
            start, stop = max(0, span.start - offset), min(len(values), span.stop - offset)
            if start < stop:
                rows.append((whole_start + start, whole_start + stop, mass))
    rows += [(0, 0, 0)] * (len(parts) + len(masses) - 1 - len(rows))  # all shards must write equally many
    table = torch.tensor(rows, device="cpu")
    own_rows = TensorSlice(shard.index * table.numel(), table)
    return ShardedTensorSlices(torch.Size([shard.count * len(rows), 3]), table.dtype, [own_rows])
