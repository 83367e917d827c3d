"""Gives a worker access to the consensus model (the average of all workers' weights) during training."""

import contextlib
from collections.abc import Iterator, Sequence

from torch import Tensor

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.membership.published_weights import PublishedWeights
from gosgd.gossip.methods.collaborators.counter import StepCounter
from gosgd.gossip.methods.collaborators.participant import Participant
from gosgd.gossip.runtime.consensus.recent_consensus import PublicationSchedule, RecentConsensus
from gosgd.gossip.weights.consensus_error import Consensus
from gosgd.utils.errors import UserError


class Snapshots:
    """Shares snapshots of a worker's weights, and averages those of all workers into the consensus model.

    Attributes:
        schedule: decides when a snapshot is shared automatically.
        masses: this worker's push-sum weight for each slice of the model. Empty for methods without push-sum.
        is_loaded: whether the consensus weights are currently loaded in the model.
        averaged: whether loading the consensus replaced the local weights, which is unnecessary if they are equal.
    """

    def __init__(self, exchange: Participant, counter: StepCounter) -> None:
        self._exchange, self._counter = exchange, counter
        job = exchange.job
        self._reads_published = exchange.traits.averages_published and (exchange.traits.pushes or job.hosts is None)
        self._recent = RecentConsensus(job, exchange.view, exchange.publishing)
        self._ranks: list[int] = []
        self.schedule = PublicationSchedule(job, exchange.flat.vector, self._reads_published)
        self.masses: Sequence[int] = ()
        self.is_loaded = False
        self.averaged = False

    # ---- sharing weight snapshots

    def publish(self) -> None:
        """Share the weights, so that another worker can average all models. This ends the default `schedule`."""
        self.schedule.disable_unless_explicit()
        self._publish_own()

    def publish_error_estimate(self) -> None:
        """Like `publish` on several hosts, if only the error of `consensus` is needed and not its weights."""
        self.publish()

    def publish_global_weights(self) -> list[int]:
        """Like `publish`, if `options.evaluates_global_weights()`. Return the step of each block's last update."""
        self.publish()
        return []

    def _publish_own(self) -> None:
        """Share a weight snapshot with the peers, if the model currently holds this worker's own, healthy weights."""
        exchange = self._exchange
        if exchange.status.state != State.JOINING and not self.is_loaded and exchange.guard.check(exchange.steps):
            exchange.publishing.publish(exchange.steps, self._counter.job_step, self.masses)

    def publish_without_recovery(self) -> None:
        """Publish the weights if they are finite. Unlike `publish`, this is safe in the middle of a step."""
        exchange = self._exchange
        if exchange.status.state != State.JOINING and exchange.flat.nonfinite() is None:
            exchange.publishing.publish(exchange.steps, self._counter.job_step, self.masses)

    def publish_regularly(self, on: bool = True) -> None:
        """Enable or disable the periodic snapshots that peers average, instead of the default of `schedule`."""
        self.schedule.choose(on)

    def publish_if_due(self) -> None:
        self.schedule.after_step(lambda: self._counter.job_step, self._publish_on_schedule)

    def _publish_on_schedule(self) -> None:
        self._publish_own()
        self._exchange.publishing.plan_downloads()

    def all_published(self, job_step: int) -> bool:
        """Return whether all active, reachable workers have published weights at or after this global step."""
        exchange = self._exchange
        if not exchange.traits.rejoins and exchange.view.awaited_founders():
            return False  # some workers have not started yet, so their weights are still missing
        budget = exchange.publishing.budget
        if budget is not None and budget.step is None:  # a custom training loop that waits wants all workers' weights
            budget.lift()
        if exchange.traits.pushes and exchange.job.hosts is not None:
            self.published()  # called for its side effect: it starts fetching weights from other hosts
        complete = exchange.view.all_published(job_step, exchange.me if exchange.publishing.skips_other_hosts else None)
        if complete:
            self.confirm(job_step)
        return complete

    def confirm(self, job_step: int) -> None:
        """Let the next average include weight snapshots as old as `job_step`, because the caller waited for them."""
        self._recent.confirm(job_step)

    # ---- reading the average

    def published(self, block: int = 0) -> list[PublishedWeights]:
        """Return slice number `block` of the latest weight snapshot of each worker that is alive or has finished."""
        return self._exchange.publishing.published(block)

    def consensus(self) -> Consensus | None:
        """Return the averaged model and the workers' squared distance from it, or None without weight snapshots."""
        return self._exchange.publishing.consensus(self.published, self._exchange.central())

    def error_before_exchange(self) -> float | None:
        """Return the workers' squared distance from their mean weights before averaging, or None if not measured."""
        return None

    def global_weights(self) -> Tensor | None:
        """Return the flat weights that `weights` loads instead of the workers' mean, if any."""
        return self._exchange.central()

    @contextlib.contextmanager
    def weights(self, has_left: bool) -> Iterator[list[int]]:
        """Temporarily load the consensus weights into the model; see `Exchange.consensus_weights`."""
        if self.is_loaded:
            yield self._ranks
            return
        if not has_left and self._exchange.listener.has_loaded_consensus():
            self.averaged = False
            yield [worker_id.rank for worker_id in self._exchange.view.contributors()]
            return
        flat = self._exchange.flat
        vector, self._ranks = self._final() if has_left else self._compute()
        self.averaged = vector is not None
        self.is_loaded = True
        try:
            with flat.replaced(flat.vector.clone() if vector is None else vector):
                yield self._ranks
        finally:
            self.is_loaded = False

    def raise_if_consensus_loaded(self, call: str) -> None:
        """Reject the operation named `call` while the model temporarily holds averaged instead of local weights."""
        if self.is_loaded:
            raise UserError(
                f"{call} is not possible inside `with exchange.consensus_weights()`; move it after the block"
            )

    def _final(self) -> tuple[None, list[int]]:
        if not self._exchange.holds_consensus:
            raise UserError(
                "consensus_weights() was called after close(); use the model of the worker on which"
                " `exchange.holds_consensus` is true, which now has the consensus weights"
            )
        return None, [self._exchange.job.rank]

    def _compute(self) -> tuple[Tensor | None, list[int]]:
        """Return the consensus weights (None to use the local weights) and the ranks included in the average."""
        exchange = self._exchange
        if not exchange.status.started:
            exchange.start()
        exchange.flat.check()
        if not exchange.check_weights() or exchange.status.state == State.JOINING:
            raise UserError(
                "consensus_weights() was called on a worker that has not received weights since it joined or diverged;"
                " call it later, after more training steps"
            )
        central = self.global_weights()
        if central is not None:
            return central.clone(), []
        if exchange.traits.servers:
            raise UserError(
                "consensus_weights() was called while the parameter server cannot be reached; call it later"
            )
        if not exchange.traits.averages_published or exchange.job.directory.capacity == 1:
            return None, list(range(exchange.job.workers))
        if not self._reads_published:
            raise UserError(
                f"consensus_weights() is not available for {type(exchange).__name__} on several hosts; use the method"
                " gosgd, or let all workers call exchange.snapshots.publish(), and then snapshots.consensus() on rank 0"
            )
        self.schedule.request()
        self._publish_own()
        return self._recent.compute(self._counter.job_step)
