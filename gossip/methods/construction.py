"""The steps in which an `Exchange` claims its place in a job."""

import logging

from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.shared_memory_space import choose_tensor_directory, shared_memory
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


def find_job(given: Job | None, shard: Shard | None) -> Job:
    """Return `given`, or read the job from the environment."""
    job = Job.from_environment(shard) if given is None else given
    if shard is not None and shard.count > 1 and job.shard is None:
        job.abort()
        raise UserError(
            "job= cannot be used with a model sharded with fully_shard, whose ranks already form one worker;"
            " remove job="
        )
    return job


def reserve_shared_memory(job: Job, traits: MethodTraits, options: MethodConfig, flat: FlatParameters) -> None:
    """Check that this host has enough shared memory. If not, raise under a gosgd launcher, and warn otherwise."""
    if traits.steps_together:
        return
    if job.hosts is not None and not flat.vector.is_cpu:
        options = options.for_gpu_hosts(flat.dimension)
    in_gpu_memory = options.message_memory() == "device" and flat.vector.device.type != "cpu"
    num_slots = 0 if in_gpu_memory else options.message_slots(flat.dimension)
    num_processes = len(job.local_ranks) * (job.shard or Shard()).count
    num_blocks = options.blocks_of(flat.dimension)
    required_memory = shared_memory(
        num_processes, job.directory.capacity, flat.vector.nbytes, num_slots, traits.servers, num_blocks
    )
    if warning := choose_tensor_directory(required_memory, job.directory, required=job.supervised):
        _log.warning("%s", warning.replace("\n", "; "))


def vector_spec(options: MethodConfig, flat: FlatParameters, slots: int = 0) -> VectorSpec:
    return VectorSpec(flat.dimension, flat.vector.dtype, slots, flat.fingerprint, options.blocks_of(flat.dimension))
