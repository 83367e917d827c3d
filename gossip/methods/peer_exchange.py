"""Startup and shutdown for asynchronous peer-to-peer exchange methods."""

import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from gosgd.gossip.communication.membership.member import FinalModel, JobPhase, State, StopReason, WorkerId
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.mass import initial_masses
from gosgd.gossip.communication.queue.peers import Peers
from gosgd.gossip.communication.transports.remote.final_model_sharing import FinalModelSharing
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout, show_progress
from gosgd.gossip.methods.base import Exchange, log
from gosgd.gossip.methods.collaborators.departure import Departure
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.runtime.lifecycle.startup import (
    broadcast_initial_weights,
    check_reachable,
    polling_period,
    wait_for_initial_workers,
)
from gosgd.gossip.runtime.traits.peers import GossipTraits
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.tensor_pieces import digest
from gosgd.utils.errors import UserError
from gosgd.utils.usable_processors import oversubscription_factor

_SHUTDOWN_POLL_S = 0.002
_RESTART_TIMEOUT_S = 5.0
"""If all workers with weights have failed, one new worker restarts training. After this long, any other may do so."""


def poll_backoff_s(waited_s: float) -> float:
    """Back off while polling for the initial weights, which can take minutes to arrive over a slow link."""
    return min(0.05, 0.001 + waited_s / 50)


class PeerDeparture(Departure):
    """Also finds the workers whose last weights are missing from the final model."""

    _exchange: PeerExchange

    def leave(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        """Leave the job. Exit at once if the weights never arrived, or if `stay` is False and `start` never ran."""
        exchange = self._exchange
        if stay:  # wait longer if workers outnumber CPUs, but not when preempted (`stay=False`), as time is limited
            timeout_s *= oversubscription_factor(len(exchange.job.local_ranks))
        else:
            exchange.transport.deadline.limit(timeout_s)
        expects_weights = exchange.guard.recovery.pending or (stay and self._gets_weights_while_it_stays())
        if not exchange.status.started and not stay and exchange.transport.capacity > 1:
            exchange._weights_ready()
        elif exchange.status.state != State.JOINING or expects_weights:
            if not self.is_over:
                peers = [one for one in exchange.queue.expected() if one.status.state in (State.ACTIVE, State.LEAVING)]
                present = {peer.member for peer in peers if not exchange.transport.dead(peer.member)}
                if super().leave(timeout_s, stay):
                    self._find_missing_workers(present)
                    exchange._restore_last_loads()
            return exchange.holds_consensus
        exchange.abandon()
        return False

    def _find_missing_workers(self, present: set[WorkerId]) -> None:
        exchange, transport = self._exchange, self._exchange.transport
        missing = {one.rank for one in transport.members() if self._is_missing(one, one in present)}
        shard = exchange.job.shard or Shard()
        exchange.missing_workers = ranks = [rank for rank in range(transport.capacity) if shard.any(rank in missing)]
        if missing and not transport.deadline.has_checkpoints:
            log.warning("the final model lacks the last weights of workers %s", ranks)
            finishes = {one.rank: transport.status_of(one).finish for one in transport.members()}
            exchange._finished_but_missing = [one for one in ranks if finishes.get(one) == StopReason.ALL_STEPS_DONE]

    def _is_missing(self, worker_id: WorkerId, was_present: bool) -> bool:
        """Return whether a worker took part in the end of the job, but its last weights have not arrived."""
        exchange, transport = self._exchange, self._exchange.transport
        status = transport.status_of(worker_id)
        if worker_id in (exchange.me, *exchange._averaged_along_chain) or status.has_handed_over:
            return False
        if exchange.job.elastic and status.finish == StopReason.ALL_STEPS_DONE:  # each host has a final model
            is_finishing = not (status.gone or transport.dead(worker_id) or transport.long_unreachable(worker_id))
            if (is_finishing and not transport.deadline.has_passed) or status.final_model == FinalModel.HELD:
                return False
        has_stopped = status.finish in (StopReason.ALL_STEPS_DONE, exchange.status.finish)
        return was_present or (has_stopped and status.process_steps > 0)


class PeerExchange(Exchange):
    """Base class of `GoSGD`, `AsyncDiLoCo` and `PeerToPeer`. A subclass's options must include `start_timeout_s`.

    Attributes:
        queue: this worker's peers and its message channels to them.
        initial: this worker's initial push-sum weight (mass), as a fixed-point integer.
    """

    traits = GossipTraits(shards=True)
    departure_class = PeerDeparture
    options: Any
    queue: Peers[Any]
    _averaged_along_chain: Sequence[WorkerId] = ()
    _finished_but_missing: Sequence[int] = ()
    _last_loads: Sequence[tuple[slice, Tensor]] = ()

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.initial = self._initial_mass()
        self.status.set_initial_mass(self.initial)
        self.guard.recovery.replace = self._replace_weights
        self.loads.adopt, self.loads.are_kept = self._adopt_loads if self.transport.capacity > 1 else None, False

    def _initial_mass(self) -> int:
        """Return this worker's initial push-sum weight: an equal share, or zero if it restarted or joined late."""
        # A sharded worker counts as restarted if any of its processes was, so that all shards get the same result.
        was_restarted = (self.job.shard or Shard()).any(self.me.generation > 0)
        initial_world_size = self.job.directory.founders
        if was_restarted or self.me.rank >= initial_world_size:
            return 0
        return initial_masses(initial_world_size)[self.me.rank]

    @abstractmethod
    def _replace_weights(self) -> RecoveryResult:
        """Replace diverged weights with healthy ones."""

    @abstractmethod
    def _maintain(self) -> None:
        """Update the peer list and process received messages, including the initial weights for a joining worker."""

    def _begin_with_own_weights(self) -> None:
        """Hook called when this worker starts from its local weights instead of receiving them from a peer."""

    def _joined(self) -> None:
        """Hook called when the initial weights have arrived from a peer."""

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job.

        Workers launched with the job agree on the starting weights and wait for each other. A worker that joins later
        waits for a peer to send it the weights and the step count.

        Args:
            steps: number of local steps already taken, when resuming.
            interrupted: ends the wait when it returns True. If the weights have not arrived by then, this worker is
                left out of the averaged model and `close` returns immediately.
        """
        self.counter.resume(steps)
        self._interrupted = interrupted
        if self.status.state == State.ACTIVE:  # already started by the first forward pass
            return False
        timeout_s = self.options.start_timeout_s * oversubscription_factor(len(self.job.local_ranks))
        deadline = TransferTimeout(self.transport, timeout_s)
        poll_s = polling_period(self.job)
        is_initial_worker = self.initial > 0 and not self.view.has_begun()
        if is_initial_worker:
            self.transport.appear()
            keep_local_weights = steps > 0 and self.resumption.keeps_own_weights
            broadcast_initial_weights(
                self.transport, self.queue.joining, self.flat.vector, keep_local_weights, deadline, interrupted, poll_s
            )
            if not self.transport.slots():  # peers must be present to choose GPU or host memory for message buffers
                wait_for_initial_workers(self.transport, self.queue.joining, deadline, interrupted, poll_s, ready=False)
        self.transport.reserve()
        self._weights_ready()
        if is_initial_worker:
            self._begin_with_own_weights()
            self.status.become_active()
        else:
            self.status.become_joining()
            self.transport.appear()
        wait_for_initial_workers(self.transport, self.queue.joining, deadline, interrupted, poll_s)
        if is_initial_worker and deadline.has_expired():
            check_reachable(self.job, self.view, timeout_s, interrupted)
        with show_progress("a peer's weights", self.flat.vector.nbytes, enabled=self.job.hosts is not None):
            received_weights = not is_initial_worker and self._join(interrupted)
        if self.status.state == State.JOINING:
            return False  # interrupted before any weights arrived
        self.status.set_job_phase(JobPhase.BEGUN)
        self._maintain()
        if received_weights:
            self._joined()
        self.flat.reshard()
        return received_weights

    def _join(self, interrupted: Callable[[], bool]) -> bool:
        """Wait for a peer's weights and return True. If no peer has any, restart from a snapshot or local weights."""
        start_time = time.monotonic()
        warning_timeout = TransferTimeout(self.transport, 10.0)
        weights_last_seen = start_time
        while not interrupted():
            self._maintain()
            if self.status.state == State.ACTIVE:
                return True
            now = time.monotonic()
            if not first_weights.weights_are_lost(self.queue):
                weights_last_seen = now
            elif self.view.phase() == JobPhase.OVER:
                raise first_weights.JobOverError(
                    f"worker {self.me.rank} started after all others had left: the job is already over"
                )
            elif now - weights_last_seen > _RESTART_TIMEOUT_S or self._is_designated_restarter():
                if self.queue.joining.may_begin_with_own_weights() or self.publishing.newest_weights() is not None:
                    self._continue_from_published()
                    break
                if now - weights_last_seen > 2 * _RESTART_TIMEOUT_S:
                    raise UserError(
                        "cannot join the job: there is no reachable worker to copy the weights from; if all hosts have"
                        " failed, resume the job from the run directory of any one host"
                    )
            if warning_timeout.has_expired(readers=[self.status]):
                warning_timeout.restart()
                log.warning(
                    "worker %d: has waited %.0f s for a peer to send the model weights", self.me.rank, now - start_time
                )
            time.sleep(poll_backoff_s(now - start_time))
        return False

    def _is_designated_restarter(self) -> bool:
        # Only one worker may restart training, so first wait for all ranks: one on another host may take precedence.
        all_discovered = all(self.view.has_joined(rank) for rank in range(self.job.directory.founders))
        return all_discovered and first_weights.must_restart_training(self.queue)

    def _continue_from_published(self) -> None:
        """After all workers have failed, continue from the newest shared weight snapshot, or from the local weights."""
        # Roll the job's step count back to this worker's checkpoint, unless a weight snapshot is found below.
        retained_steps = self.counter.steps_in_checkpoint()
        self.status.set_earlier_steps(retained_steps)
        snapshot = self.publishing.newest_weights()
        if snapshot is not None:
            self.flat.vector.copy_(snapshot.vector)
            self.steps = snapshot.step
            retained_steps = self.view.status(snapshot.member).published_at * self.job.workers
            self._weights_ready()
        lost = max(0, self.counter.total_steps(earlier=True) - retained_steps)  # the total may miss other hosts' steps
        self.status.set_lost_steps(lost + self.view.lost_steps())
        self._begin_with_own_weights()
        self.status.activate_with_local_weights()

    def close(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        holds_consensus = super().close(timeout_s, stay)
        # A launcher reports this itself, after the script has saved the model.
        if holds_consensus and stay and self._finished_but_missing and not self.job.supervised:
            self.job.checks.fail(
                "incomplete_final_model",
                f"workers {self._finished_but_missing} have finished training, but their last weights have not arrived,"
                " so the consensus lacks them; resume from your last checkpoints",
            )
        return holds_consensus

    def _adopt_loads(self, loads: dict[int, bool], is_last: bool) -> list[int]:
        """Keep what was loaded after the last step. Before that, the workers have no step in common."""
        if not (is_last and loads):
            return []
        self.flat.check()
        spans = [self.flat.spans[index] for index in sorted(loads)]
        self._last_loads = [(span, self.flat.vector[span].to("cpu", copy=True)) for span in spans]
        fingerprint = abs(hash(tuple((span.start, digest(values)) for span, values in self._last_loads)))
        self.status.set_load_notice(fingerprint & ~1 | any(loads.values()))  # odd if the load has changed anything
        return list(loads)

    def _restore_last_loads(self) -> None:
        """If all workers have ended by loading the same weights, undo the effect of the older messages on them."""
        if self.loads.watch is None:
            return
        statuses = [self.view.status(worker) for worker in self.view.members()]
        notices = {status.load_notice for status in statuses if status.finish == StopReason.ALL_STEPS_DONE}
        if all(notice | 1 == self.status.load_notice | 1 for notice in notices):
            for span, values in self._last_loads:
                self.flat.vector[span] = values
            self.flat.reshard()
        elif any(notice & 1 for notice in notices) and not all(notices):
            self.loads.watch.warn("weights were loaded before close(), but not on all workers")
        elif any(notice & 1 for notice in notices) and not self.loads.are_kept:
            self.loads.reject("the workers loaded different weights after their last step")
        self._last_loads = ()

    def _stay(self, timeout_s: float) -> None:
        """Process messages until all workers have finished, or until none has stepped or evaluated for `timeout_s`.

        If finished workers left immediately, the slowest would train alone and the final model would not be an average.
        """
        timeout = TransferTimeout(self.transport, timeout_s)
        while not self._interrupted():
            self.answer()
            self.departure.after_late_answer()
            training_peers = [
                peer for peer in self.queue.expected() if not peer.status.finished and peer.state() < State.LEAVING
            ]
            if not training_peers:
                break
            progress = sum(peer.status.process_steps + peer.status.beat for peer in training_peers)
            if timeout.has_expired(progress, readers=()):
                log.warning(
                    "worker %d: exiting without waiting for %d workers that have stopped making progress",
                    self.me.rank,
                    len(training_peers),
                )
                break
            self.job.clock.idle(_SHUTDOWN_POLL_S)

    def _leave_and_share_final_model(self, leave: Callable[[float], bool], timeout_s: float) -> bool:
        """Call `leave`, which returns True on the worker with the final model. In an elastic job, each host gets it."""
        if not (isinstance(self.transport, MultiHost) and self.job.elastic):
            return leave(timeout_s)
        sharing = FinalModelSharing(self.transport, self.flat.vector, lambda: self._interrupted())
        self.departure.on_disconnect.append(sharing.serve)
        if self.status.finish == StopReason.ALL_STEPS_DONE:
            sharing.request()
        return sharing.share(leave(timeout_s), timeout_s)

    def _answer_while(self, condition: Callable[[], bool], timeout_s: float) -> None:
        timeout = TransferTimeout(self.transport, timeout_s)
        while condition() and not timeout.has_expired():
            self.queue.check_soon()  # detect failed peers now, without waiting for the periodic check
            self._maintain()
            self.job.clock.idle(0.001)
