"""Puts state that differs among a worker's FSDP2 processes into their common checkpoint, without moving tensors."""

from typing import Any, cast

import torch
import torch.distributed as dist

from gosgd.gossip.runtime.devices.plain_broadcast import broadcast_plain
from gosgd.gossip.weights.sharded_replicas import Shard, ShardedTensorSlices, TensorSlice
from gosgd.gossip.weights.state_tree import from_tree, to_tree


def describe_shard_states(state: Any, shard: Shard) -> list[Any]:
    """Return the states of all processes, of which each writes only its own tensors. This is a collective call."""
    group = shard.group or dist.group.WORLD
    assert group is not None
    own_tree, own = to_tree(state)
    own_types = {name: (tuple(one.shape), str(one.dtype).removeprefix("torch.")) for name, one in own.items()}
    states = []
    for source in range(shard.count):
        tree, types = broadcast_plain((own_tree, own_types), group, source)
        tensors: dict[str, Any] = {}
        for name, (shape, dtype) in types.items():
            parts = [TensorSlice(0, cast(torch.Tensor, own[name]))] if source == shard.index else []
            tensors[name] = ShardedTensorSlices(torch.Size(shape), getattr(torch, dtype), parts)
        states.append(from_tree(tree, tensors))
    return states
