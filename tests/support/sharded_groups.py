"""One process of a job with sharded workers, which tests can ask about its process groups."""

import os
from unittest import mock

import torch
import torch.distributed as dist

from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers import data as datasets
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.model_sharding import build_sharded_model

CPU = torch.device("cpu")
SHARDS = 2


class Process:
    """The process with the global rank $RANK in a job whose workers each consist of two processes (shards)."""

    def build(self, collective, with_cuda=False):
        """Build the sharded model; `with_cuda` pretends that the host has a GPU."""
        run = load("digits", ["model={name: mlp, hidden: [4]}", f"train.shard={SHARDS}"], RunConfig).config
        job = Job.from_environment(Shard(int(os.environ["RANK"]) % SHARDS, SHARDS, start="first"))
        data = datasets.build(run.data)
        with mock.patch.object(torch.cuda, "is_available", lambda: with_cuda):
            _, self.job = build_sharded_model(run, data, job, CPU, (LockstepTraits if collective else MethodTraits)())

    def ranks_and_time_limits(self):
        """Return the ranks and timeout in seconds of this worker's shard group, and of this shard's replica group."""
        groups = self.job.shard.group, self.job.shard.group_with_replicas(self.job.workers)
        return [
            (dist.get_process_group_ranks(group), group._get_backend(CPU).options._timeout.total_seconds())
            for group in groups
        ]

    def uses_default_group(self):
        return self.job.shard.group is dist.group.WORLD
