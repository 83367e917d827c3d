"""Shards a worker's model across several processes with FSDP2 (`train.shard`)."""

import dataclasses
from collections import Counter

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.modules.batchnorm import _BatchNorm

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.sharded_replicas import Shard, create_replica_group
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.trainers.data.base import Data
from gosgd.trainers.local_step.components import build_initial_model, check_forward_pass, needs_forward_check
from gosgd.trainers.torch_settings.precision import AUTOCAST_DTYPES, Precision


def build_sharded_model(
    run: RunConfig, data: Data, job: Job, device: torch.device, method_traits: MethodTraits
) -> tuple[nn.Module, Job]:
    """Build and shard the initial model. Also return a copy of `job` that has this worker's process group."""
    shard = job.shard or Shard()
    job = dataclasses.replace(job, collective_timeout=get_method_options(run).collective_timeout())
    method_traits.join_group_of_shards(job, device)
    # Avoid init_device_mesh: in torch 2.10 it replaces gloo with NCCL, which fails if processes share a GPU.
    mesh = DeviceMesh.from_group(create_replica_group(shard.count), device.type, mesh_dim_names=("shard",))
    shard = dataclasses.replace(shard, group=mesh.get_group())
    model = nn.Module()
    # Let FSDP2 cast the weights, because autocast would keep a full 16-bit copy on every GPU until the backward pass.
    dtype = AUTOCAST_DTYPES.get(run.train.precision)
    policy = MixedPrecisionPolicy(dtype, reduce_dtype=torch.float32) if dtype else MixedPrecisionPolicy()
    # Pass the model's own inputs through uncast. Inner layers still cast theirs, such as attention masks, to `dtype`.
    root_policy = dataclasses.replace(policy, cast_forward_inputs=False)
    for index in range(shard.count):  # build sequentially, because each process briefly holds the full model in RAM
        if index == shard.index:
            model = build_initial_model(run, data, torch.device("cpu"))
            for unit in (*_fsdp_units(model), model):
                # Batch norm weights must match the dtype of the running statistics, which FSDP2 leaves in float32.
                has_batch_norm = any(isinstance(module, _BatchNorm) for module in unit.modules())
                module_policy = root_policy if unit is model else policy
                fully_shard(unit, mesh=mesh, mp_policy=MixedPrecisionPolicy() if has_batch_norm else module_policy)
        shard.agree(index)
    if needs_forward_check(run) and data.device.type != "cpu":
        with Precision(run.train.precision, device).forward():
            check_forward_pass(run, tasks.build(run.task, data), model, data.example(), data)
    return model, dataclasses.replace(job, shard=shard)


def _fsdp_units(model: nn.Module) -> list[nn.Module]:
    """Return the modules to wrap with FSDP2: the children of the outermost `Sequential`s and `ModuleList`s.

    FSDP2 all-gathers one such module at a time. Modules whose weights are tied to another module are excluded.
    """
    use_counts = _count_parameter_uses(model)
    layers: list[nn.Module] = []
    stack = [model]
    while stack:
        parent = stack.pop()
        for child in parent.children():
            is_layer = isinstance(parent, nn.Sequential | nn.ModuleList) and not isinstance(child, nn.ModuleList)
            (layers if is_layer else stack).append(child)
    return [
        layer
        for layer in layers
        if (layer_uses := _count_parameter_uses(layer)) and layer_uses == {key: use_counts[key] for key in layer_uses}
    ]


def _count_parameter_uses(model: nn.Module) -> Counter[int]:
    """Count the references to each parameter in a module, keyed by `id`. Tied weights have several."""
    return Counter(id(parameter) for _, parameter in model.named_parameters(remove_duplicate=False))
