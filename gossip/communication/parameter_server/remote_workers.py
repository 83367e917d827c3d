"""Local proxies for remote workers on the parameter server's host."""

from collections.abc import Sequence
from functools import cached_property

from torch import Tensor

from gosgd.gossip.communication.membership.published_weights import Publisher, try_create_publisher
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec, default_block_count


class RemoteWorker:
    """Proxy that makes a remote worker look like a local worker on the server's host.

    Evaluation and the progress display read the worker's steps and weights from the proxy. A restarted server creates a
    new proxy, which counts only the steps since then. `vector` only provides the size and dtype of the weights.

    Raises:
        UserError: a worker on this host has the same rank, or shared memory is too small.
    """

    def __init__(self, directory: ShmDirectory, rank: int, vector: Tensor, fingerprint: int) -> None:
        blocks = default_block_count(len(vector))
        spec = VectorSpec(len(vector), vector.dtype, fingerprint=fingerprint, blocks=blocks)
        self._transport = SharedMemory(directory, rank, spec)
        self._transport.appear()
        self.me = self._transport.me

    def update(self, steps: Sequence[int], finished: int) -> None:
        """Mirror the status that the remote worker has reported.

        Args:
            steps: (current step, local steps in this job, total steps before the job was resumed).
            finished: a `StopReason` value.
        """
        step, local_steps, resumed_steps = steps
        # Subtract the steps that previous proxies for this worker have already counted.
        previous_statuses = [self._transport.status_of(worker_id) for worker_id in self.me.predecessors()]
        status = self._transport.status
        status.set_stop_reason(finished)
        status.set_steps(step, local_steps - sum(previous.process_steps for previous in previous_statuses))
        status.set_earlier_steps(resumed_steps - sum(previous.earlier_steps for previous in previous_statuses))

    @cached_property
    def _publisher(self) -> Publisher | None:
        return try_create_publisher(self._transport)

    def publish(self, vector: Tensor, step: int, job_step: int, sent_bytes: int | None = None) -> None:
        """Publish the worker's weights [D] for evaluation."""
        self._transport.status.set_sent_bytes(sent_bytes)
        if self._publisher is not None:
            self._publisher.publish(vector, step, job_step=job_step)
        self._transport.status.set_published_at(job_step)

    def leave(self, finished: bool) -> None:
        """Close the proxy. The worker appears to have left cleanly if `finished`, and to have failed otherwise."""
        if finished:
            self._transport.status.become_gone()
        self._transport.close()
