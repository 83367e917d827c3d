"""Representatives of remote workers on the server's host."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from torch import Tensor

from gosgd.gossip.communication.membership.published_weights import Publisher, publisher_if_room
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec, default_blocks


class RemoteWorker:
    """Member on the server's host that represents a worker of another host.

    Evaluation and progress display read its steps and weights like those of local workers. A restarted server creates
    another member for the same worker, which counts the steps since then.

    Args:
        directory: of the job on this host.
        vector: [D], like its weights.

    Raises:
        UserError: a worker of this host has the same rank, or shared memory is too small.
    """

    def __init__(self, directory: ShmDirectory, rank: int, vector: Tensor, fingerprint: int) -> None:
        blocks = default_blocks(len(vector))
        spec = VectorSpec(len(vector), vector.dtype, fingerprint=fingerprint, blocks=blocks)
        self._member = SharedMemory(directory, rank, spec)
        self._member.appear()
        self.me = self._member.me

    def update(self, steps: Sequence[int], finished: int) -> None:
        """Take over what the worker reports.

        Args:
            steps: its step count, its local steps, and the steps of the earlier job.
            finished: a value of `StopReason`.
        """
        step, made, earlier = steps
        # Earlier representatives of the worker have counted a part of these steps.
        before = [self._member.status_of(member) for member in self.me.predecessors()]
        status = self._member.status
        status.set_finish(finished)
        status.set_steps(step, made - sum(one.process_steps for one in before))
        status.set_earlier_steps(earlier - sum(one.earlier_steps for one in before))

    @cached_property
    def _publisher(self) -> Publisher | None:
        return publisher_if_room(self._member)

    def publish(self, vector: Tensor, step: int, job_step: int) -> None:
        """Publish the worker's weights [D] for evaluation."""
        if self._publisher is not None:
            self._publisher.publish(vector, step)
        self._member.status.set_published_at(job_step)

    def leave(self, finished: bool) -> None:
        """Mark the worker as gone if it has `finished`, otherwise as dead."""
        if finished:
            self._member.status.become_gone()
        self._member.close()
