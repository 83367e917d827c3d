"""Gives a worker access to the consensus model (the average of all workers' weights) during training."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Protocol

from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.published_weights import PublishedWeights
from gosgd.gossip.communication.membership.status import OwnStatus
from gosgd.gossip.runtime.consensus.publishing import Publishing
from gosgd.gossip.runtime.consensus.recent_consensus import PublicationSchedule, RecentConsensus
from gosgd.gossip.runtime.health.weight_guard import WeightGuard
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.listener import Listener
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.errors import UserError


class ConsensusSource(Protocol):
    """The part of `Exchange` that `ConsensusReader` uses."""

    traits: MethodTraits
    job: Job
    flat: FlatParameters
    status: OwnStatus
    view: JobView
    publishing: Publishing
    listener: Listener
    steps: int
    holds_consensus: bool

    @property
    def job_step(self) -> int: ...

    @property
    def me(self) -> WorkerId: ...

    def start(self) -> bool: ...

    def check_weights(self) -> bool: ...

    def global_weights(self) -> Tensor | None: ...

    def published(self, block: int = 0) -> list[PublishedWeights]: ...


class ConsensusReader:
    """Shares snapshots of a worker's weights, and temporarily loads all workers' average (consensus) into its model.

    Attributes:
        schedule: decides when a snapshot is shared automatically.
        masses: this worker's push-sum weight for each slice of the model. Empty for methods without push-sum.
        is_loaded: whether the consensus weights are currently loaded in the model.
        averaged: whether loading the consensus replaced the local weights, which is unnecessary if they are equal.
    """

    def __init__(self, exchange: ConsensusSource, guard: WeightGuard) -> None:
        self._exchange = exchange
        self._guard = guard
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
        """Share a weight snapshot with the peers, if the model currently holds this worker's own, healthy weights."""
        exchange = self._exchange
        if exchange.status.state != State.JOINING and not self.is_loaded and self._guard.check(exchange.steps):
            exchange.publishing.publish(exchange.steps, exchange.job_step, self.masses)

    def publish_without_recovery(self) -> None:
        exchange = self._exchange
        if exchange.status.state != State.JOINING and exchange.flat.nonfinite() is None:
            exchange.publishing.publish(exchange.steps, exchange.job_step, self.masses)

    def publish_if_due(self) -> None:
        self.schedule.after_step(lambda: self._exchange.job_step, self._publish_on_schedule)

    def _publish_on_schedule(self) -> None:
        self.publish()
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
            exchange.published()  # called for its side effect: it starts fetching weights from other hosts
        complete = exchange.view.all_published(job_step, exchange.me if exchange.publishing.skips_other_hosts else None)
        if complete:
            self.confirm(job_step)
        return complete

    def confirm(self, job_step: int) -> None:
        """Let the next average include weight snapshots as old as `job_step`, because the caller waited for them."""
        self._recent.confirm(job_step)

    # ---- loading the averaged weights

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
        central = exchange.global_weights()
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
                " gosgd, or let all workers call publish() together, and then call consensus() on worker 0"
            )
        self.schedule.request()
        self.publish()
        return self._recent.compute(exchange.job_step)
