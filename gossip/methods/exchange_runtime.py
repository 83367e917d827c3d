"""Sets up and releases the parts that every `Exchange` shares: transport, weight snapshots and divergence checks."""

import logging
from collections.abc import Callable

from torch import nn

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import JobPhase, StopReason
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.added_tensor_search import AddedTensorSearch
from gosgd.gossip.runtime.consensus.publishing import Publishing
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.runtime.health.weight_guard import WeightGuard
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.shared_memory_space import choose_tensor_directory, shared_memory
from gosgd.gossip.runtime.tracer import Tracer
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.added_tensors import AddedTensorFinder
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.weight_checks import CHECK_INTERVAL, WeightChecks

_log = logging.getLogger("gosgd")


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


class ExchangeRuntime:
    """Bundles a worker's transport, weight snapshot publisher, replay tracer and divergence checks.

    Args:
        replace_weights: restores diverged weights from a peer or server; None if the exchange method cannot do so.
        abandon: leaves the job if recovery from divergence fails.
    """

    def __init__(
        self,
        job: Job,
        flat: FlatParameters,
        modules: list[nn.Module],
        open_transport: Callable[[], Transport],
        replace_weights: Callable[[], RecoveryResult] | None,
        is_training: Callable[[], bool],
        abandon: Callable[[], None],
    ) -> None:
        try:
            self.transport = open_transport()
        except ValueError, OSError:
            if not job.supervised:
                job.directory.release()
            raise
        self._job = job
        self.transport.clock = job.clock
        self.status = self.transport.status
        self.view = JobView(self.transport, job.directory)
        self.publishing = Publishing(self.transport, self.view, flat)
        self.tracer = Tracer(self.transport.me, flat, job.workers)
        self.guard = WeightGuard(job, flat, replace_weights, is_training, abandon)  # recovers from NaN or huge weights
        self.added = AddedTensorSearch(job, AddedTensorFinder(flat, modules))  # finds e.g. newly unfrozen parameters
        self.weight_checks = WeightChecks(flat, self.transport.me.rank, job.checks)

    def after_step(self, steps: int, process_steps: int, exchanges_added: bool) -> None:
        self.weight_checks.stop_counting()
        if process_steps % CHECK_INTERVAL == 0 and not exchanges_added:
            self.weight_checks.check_all_exchanged()
        self.tracer.update(steps)
        self.guard.after_step(steps, process_steps)
        self.added.after_step(process_steps)

    def finish_training(self, steps: int, exchanges_added: bool) -> None:
        """Report weights that were never exchanged, and tell the peers that this worker has finished."""
        if steps == 0 and self._job.workers > 1:  # resuming a finished job does not warn, since `steps` is restored
            self.weight_checks.report_no_steps()
        self.added.update(compare_values=True)
        if not exchanges_added:
            self.weight_checks.warn_if_incomplete()
        self.status.set_stop_reason(StopReason.ALL_STEPS_DONE)

    def release(self, last: bool, close_transport: Callable[[], None]) -> None:
        """Release the shared memory. Without a launcher, the last worker also removes it."""
        job = self._job
        self.tracer.end()
        self.weight_checks.stop_counting()
        if last:
            self.status.set_job_phase(JobPhase.OVER)
        self.status.become_gone()
        all_joined = all(self.view.has_joined(rank) for rank in job.local_ranks)
        close_transport()
        if last and not job.supervised:
            job.directory.remove()
        elif job.hosts is not None or (all_joined and not job.supervised):
            job.directory.release()  # clean up here, since the job's last worker may be on another host or crash
