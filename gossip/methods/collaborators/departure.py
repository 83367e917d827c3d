"""Takes a worker out of its job: the last exchange, and then the release of its resources."""

import contextlib
from collections.abc import Callable

import torch

from gosgd.gossip.communication.membership.member import JobPhase, StopReason
from gosgd.gossip.methods.collaborators.hooks import TrainingHooks
from gosgd.gossip.methods.collaborators.loads import LoadHandler
from gosgd.gossip.methods.collaborators.participant import Participant
from gosgd.gossip.methods.collaborators.snapshots import Snapshots


class Departure:
    """Runs the two halves of `Exchange.close`, between which the trainer saves the final model.

    Attributes:
        has_begun, has_left, is_closed: whether `leave` has begun, `leave` has ended, and `release` has run.
        on_release: the method's callbacks that free its resources, also after an error.
        on_disconnect: those that run last, when the peers know that this worker has gone.
        after_late_answer: called whenever this worker has finished training and has served the peers that have not.
    """

    def __init__(self, exchange: Participant, snapshots: Snapshots, loads: LoadHandler, hooks: TrainingHooks) -> None:
        self._exchange, self._snapshots, self._loads, self._hooks = exchange, snapshots, loads, hooks
        self.has_begun = self.has_left = self.is_closed = False
        self.on_release: list[Callable[[], object]] = []
        self.on_disconnect: list[Callable[[], object]] = []
        self.after_late_answer: Callable[[], None] = lambda: None

    @property
    def is_over(self) -> bool:
        return self.has_left or self.is_closed

    def is_in_job(self) -> bool:
        return self._exchange.status.started and not self.is_over

    def leave(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        """Run the last exchange; see `Exchange.close`. Shared memory stays readable until `release`."""
        exchange = self._exchange
        self.has_begun = True
        if self.is_over:
            return exchange.holds_consensus
        self._snapshots.raise_if_consensus_loaded("close()")
        exchange.listener.leaves()
        exchange.job.clock.finish()
        if not exchange.status.started:
            exchange.start()
        self._loads.settle(is_last=True)
        if not exchange.check_weights() and not self._gets_weights_while_it_stays():
            exchange.abandon()
            return False
        if stay:
            exchange.added.after_training(exchange.steps)
            exchange.status.set_stop_reason(StopReason.ALL_STEPS_DONE)
            exchange._stay(timeout_s)
        else:
            exchange.status.set_stop_reason(StopReason.WITHDRAWN)
        exchange.holds_consensus = exchange._leave(timeout_s)
        self.has_left = True
        exchange.flat.reshard()
        return exchange.holds_consensus

    def _gets_weights_while_it_stays(self) -> bool:
        """Return True if this worker lacks valid weights, but can still fetch them while its peers finish training."""
        return False

    def release(self, last: bool) -> None:
        """Release the shared memory. Without a launcher, the last worker also removes it."""
        if self.is_closed:
            return
        exchange, job = self._exchange, self._exchange.job
        for callback in self.on_release:
            callback()
        if self.has_left:
            exchange.listener.ends(last)
        self.is_closed = True
        self._hooks.remove()
        self._loads.close()
        exchange.tracer.end()
        exchange.added.checks.stop_counting()
        if last:
            exchange.status.set_job_phase(JobPhase.OVER)
        exchange.status.become_gone()
        all_joined = all(exchange.view.has_joined(rank) for rank in job.local_ranks)
        for callback in self.on_disconnect:
            callback()
        exchange.transport.close()
        if last and not job.supervised:
            job.directory.remove()
        elif job.hosts is not None or (all_joined and not job.supervised):
            job.directory.release()  # clean up here, since the job's last worker may be on another host or crash

    def withdraw(self) -> None:
        """Tell the peers not to wait for this worker, and release its resources."""
        exchange = self._exchange
        if not exchange.flat.vector.is_cpu:
            with contextlib.suppress(RuntimeError):  # the device itself may have failed
                torch.accelerator.synchronize(exchange.flat.vector.device)
        exchange.status.set_stop_reason(StopReason.WITHDRAWN)
        exchange.status.become_gone()
        try:
            exchange.transport.appear()  # announce this worker, since peers may still be waiting for it to start
        finally:
            self.release(last=exchange.job.workers == 1 and all(one == exchange.me for one in exchange.view.members()))
