"""Distribution of a worker's model over several processes with FSDP2 (`train.shard`)."""

from __future__ import annotations

import dataclasses
from collections import Counter

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.modules.batchnorm import _BatchNorm

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.sharded_replicas import Shard, group_of_replica
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.local_step.train_step import check_fit, initial_model, needs_check
from gosgd.trainers.torch_settings.precision import AUTOCAST_DTYPES, Precision


def sharded_model(
    run: RunConfig, data: Data, job: Job, device: torch.device, method_traits: MethodTraits
) -> tuple[nn.Module, Job]:
    """Build this process's part of the initial model.

    Args:
        job: with the shard of this process.

    Returns:
        The model, and the job with the process group of this worker.
    """
    shard = job.shard or Shard()
    method_traits.join_group_of_shards(job, device)
    # init_device_mesh of torch 2.10 would replace a default group of gloo by NCCL, which refuses a shared GPU.
    mesh = DeviceMesh.from_group(group_of_replica(shard.count), device.type, mesh_dim_names=("shard",))
    shard = dataclasses.replace(shard, group=mesh.get_group())
    model = nn.Module()
    # Autocast would keep a 16-bit copy of all weights on every GPU from the forward to the backward pass.
    dtype = AUTOCAST_DTYPES.get(run.train.precision)
    policy = MixedPrecisionPolicy(dtype, reduce_dtype=torch.float32) if dtype else MixedPrecisionPolicy()
    # Of embeddings and other weights outside of the layers. Masks that a model makes for its layers get their type.
    outer_policy = dataclasses.replace(policy, cast_forward_inputs=False)
    for turn in range(shard.count):  # one after another, because each needs memory for the whole model
        if turn == shard.index:
            model = initial_model(run, data, torch.device("cpu"))
            for part in (*_layers(model), model):
                # Batch normalization needs weights with the type of its statistics, which FSDP2 leaves in float32.
                normalized = any(isinstance(module, _BatchNorm) for module in part.modules())
                own = outer_policy if part is model else policy
                fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy() if normalized else own)
        shard.agree(turn)
    if needs_check(run) and data.device.type != "cpu":
        with Precision(run.train.precision, device).forward():
            check_fit(run, tasks.build(run.task, data), model, data.example(), data)
    return model, dataclasses.replace(job, shard=shard)


def _layers(model: nn.Module) -> list[nn.Module]:
    """The elements of the outermost sequences of modules, such as the blocks of a transformer.

    The weights of one element are gathered at a time. Those that share weights with other modules are left out.
    """
    uses = _uses(model)
    found: list[nn.Module] = []
    waiting = [model]
    while waiting:
        parent = waiting.pop()
        for child in parent.children():
            in_sequence = isinstance(parent, nn.Sequential | nn.ModuleList) and not isinstance(child, nn.ModuleList)
            (found if in_sequence else waiting).append(child)
    return [layer for layer in found if (own := _uses(layer)) and own == {key: uses[key] for key in own}]


def _uses(model: nn.Module) -> Counter[int]:
    """How often each parameter, given by its id, occurs in a module."""
    return Counter(id(parameter) for _, parameter in model.named_parameters(remove_duplicate=False))
