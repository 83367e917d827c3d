"""Asynchronous DiLoCo: workers broadcast their updates at about one bit per weight, without blocking.

A *packet* is a compressed outer update for one block of the weights. Every worker keeps a replica of the global
weights, called the *base*, which accumulates all packets. Its local weights are the base plus its unsent progress.
"""

import contextlib
import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from gosgd.gossip.communication.membership.member import State, StopReason
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.channels import Channels, seconds_per_byte
from gosgd.gossip.communication.queue.first_weights import WEIGHT_REQUEST_TIMEOUT_S
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.remote.host_joining import MultiHostJoinPolicy
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.transfer_progress import show_progress
from gosgd.gossip.compression.rotated_sign import NUM_ROTATIONS
from gosgd.gossip.methods.async_diloco.base_weights import BaseWeights
from gosgd.gossip.methods.async_diloco.leaving import ShutdownProtocol
from gosgd.gossip.methods.async_diloco.matrices import ObservedMatrices, declared_matrices
from gosgd.gossip.methods.async_diloco.options import RECEIVE_BUFFERS, SEND_BUFFERS, AsyncDiLoCoConfig, slot_bytes
from gosgd.gossip.methods.async_diloco.packets import Header, round_bytes
from gosgd.gossip.methods.async_diloco.pending_updates import PendingUpdates
from gosgd.gossip.methods.async_diloco.period import BlockSchedule, PeriodController
from gosgd.gossip.methods.async_diloco.shared_base import SharedBase
from gosgd.gossip.methods.base import METHODS, check_state, log
from gosgd.gossip.methods.collaborators.resumption import Resumption
from gosgd.gossip.methods.collaborators.snapshots import Snapshots
from gosgd.gossip.methods.construction import vector_spec
from gosgd.gossip.methods.peer_exchange import PeerDeparture, PeerExchange, poll_backoff_s
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.weights.orthogonal_updates import is_orthogonalized
from gosgd.utils.stored_selection import selects_by_order

_FINGERPRINT_SALT = 0xD110C1
"""XORed into the model hash that workers compare on joining, so that another method or wire format is rejected."""


class HostSnapshots(Snapshots):
    def all_published(self, job_step: int) -> bool:
        """Wait only for this host, since every worker has the global weights."""
        if self._exchange.job.hosts is None:
            return super().all_published(job_step)
        return self._exchange.view.all_published(job_step, on_host_of=self._exchange.me)


class PacketResumption(Resumption):
    _exchange: AsyncDiLoCo
    keeps_own_weights = False
    saves_pending_updates = True

    def save_pending_updates(self) -> dict[str, Any]:
        pending = self._exchange.pending
        outer = {"rule": self._exchange.options.decisions(), "blocks": pending.outer_state()}
        return {"packets": pending.packets(), "outer": outer}

    def restore_pending_updates(self, state: dict[str, Any], states: Iterable[dict[str, Any]], is_own: bool) -> None:
        self._exchange.pending.add_missing_packets(state["packets"], (one["packets"] for one in states))
        if is_own and state["outer"]["rule"] == self._exchange.options.decisions():
            self._exchange.pending.saved_outer_state = state["outer"]["blocks"]


class PacketDeparture(PeerDeparture):
    _exchange: AsyncDiLoCo

    def _gets_weights_while_it_stays(self) -> bool:
        return self._exchange.status.state == State.JOINING and self._exchange._had_global_weights

    def leave(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        exchange = self._exchange
        exchange._stop_observing()
        shows_progress = exchange.job.hosts and not self.is_closed
        with exchange._showing_last_updates() if shows_progress else contextlib.nullcontext():
            return super().leave(timeout_s, stay)


@METHODS.register(AsyncDiLoCoConfig)
class AsyncDiLoCo(PeerExchange):
    """Asynchronous DiLoCo: workers broadcast compressed updates, and wait only if they must refetch the weights."""

    Options = AsyncDiLoCoConfig
    options: AsyncDiLoCoConfig
    queue: Channels
    snapshots_class, resumption_class, departure_class = HostSnapshots, PacketResumption, PacketDeparture

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        flat = self.flat
        weights = BaseWeights(flat.vector, flat.parameter_size, declared_matrices(flat), flat.untrained.values())
        self._base = SharedBase(flat, weights, self.transport, self.guard.watch.is_within_limit)
        self.pending = PendingUpdates(self._base, self.me.rank)
        self.delivery = self._base.delivery
        self.queue = self.delivery.channels
        packet_sizes = [block.packet_bytes(1, weights.vector.dtype) for block in weights.blocks]
        self._period_controller = PeriodController(self.options.period, self.options.bits, self.delivery, packet_sizes)
        self._schedule = BlockSchedule(packet_sizes, self.me.rank, self.job.workers)
        self._rotation_rng = random.Random(repr((self.seed, *self.me)))
        self._workers = [1] * len(
            weights.blocks
        )  # averaging divisor per weight block: most workers since its last send
        self._had_global_weights = False
        observes = self.options.orthogonalizes and not selects_by_order()
        self._observed = ObservedMatrices(flat) if observes else None
        self.loads.has_outer_optimizer = (self.options.outer_lr, self.options.outer_momentum) != (1, 0)
        self.tracer.obstacle = "async_diloco cannot record a trace, because compressed updates cannot be replayed"
        if isinstance(self.transport, MultiHost):
            self.queue.joining = MultiHostJoinPolicy(self.transport, select_bootstrap_peer=False)
            self.transport.reads_remote_publications = self.options.evaluates_other_hosts
            self.snapshots.publish_regularly(False)  # each worker has the global weights

    def _open_transport(self) -> Transport:
        job = self.job
        spec = vector_spec(self.options, self.flat, SEND_BUFFERS)
        fingerprint = spec.fingerprint ^ _FINGERPRINT_SALT
        spec = replace(spec, slot_bytes=slot_bytes(self.flat.vector.nbytes), fingerprint=fingerprint)
        if job.hosts is None:
            return SharedMemory(job.directory, job.rank, spec)
        return MultiHost(job.directory, job.rank, spec, job.hosts, buffers=RECEIVE_BUFFERS)

    @property
    def base(self) -> Tensor:
        """The global weights of the outer optimizer, shape [D], on the model's device. Do not modify them."""
        return self._base.weights.vector

    @property
    def period(self) -> float:
        """The number of local steps between two outer updates of the same weights (H in DiLoCo). It may vary."""
        return self._period_controller.steps

    def overlap(self, optimizer: Optimizer) -> None:
        """Register an optimizer. Orthogonal local updates turn `orthogonalize="auto"` off."""
        super().overlap(optimizer)
        self._avoid_orthogonalizing_twice()

    def _avoid_orthogonalizing_twice(self) -> None:
        """Orthogonalizing the sum of orthogonal updates would cost time for little gain."""
        for optimizer in self.added.tensors.optimizers:
            if is_orthogonalized(optimizer) or any("muon" in cls.__name__.lower() for cls in type(optimizer).__mro__):
                self.options = self.options.preferring_plain_rule()
        if not self.options.orthogonalizes:
            self._stop_observing()

    def _stop_observing(self) -> None:
        if self._observed is not None:
            self._observed.close()
        self._observed = None

    # ---- startup

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job; see `PeerExchange.start`. On resume, all workers load the newest checkpoint's weights."""
        self._avoid_orthogonalizing_twice()  # a script may call `gosgd.orthogonalize` after `attach`
        received_weights = super().start(steps, interrupted)
        self._workers = [self._count_workers()] * len(self._workers)
        if self.options.orthogonalizes and not self._orthogonalizes and declared_matrices(self.flat):
            log.warning(
                "async_diloco with one worker takes no outer steps, so unlike a larger job it does not orthogonalize;"
                " for a fair baseline, set train.orthogonalize or exchange.orthogonalize to true"
            )
        return received_weights

    def _begin_with_own_weights(self) -> None:
        self._base.begin()
        self.pending.restore_outer_state()
        self._had_global_weights = True

    # ---- training steps

    def step(self) -> None:
        """Send outer updates for the weight blocks scheduled for this step, and apply the peers' updates."""
        self.count_step()
        if self._observed is not None and (matrices := self._observed.after_step()) is not None:
            self._base.weights.select(matrices)
        self._base.backend.wait_for_last_step()  # if the CPU ran ahead, updates would queue behind many GPU steps
        self._period_controller.after_step(self.job.clock.now(), self.options.shortest_period)
        num_workers = self._count_workers()
        self._workers = [max(worker_count, num_workers) for worker_count in self._workers]
        if self.delivery.complete and not self._period_controller.is_sending_paused:
            for block in self._schedule.after_step(self.period):
                self._send_block_update(block, self._period_controller.bits)
                self._workers[block] = num_workers
        self._maintain()
        if not self.delivery.complete:
            self._wait_for_global_weights()
        self._base.backend.end_step()

    def _count_workers(self) -> int:
        """Return the number of workers whose updates are averaged, including workers that have finished training."""
        statuses = [peer.status for peer in self.queue.expected() if peer.valid]
        return 1 + sum(
            status.state in (State.ACTIVE, State.LEAVING) and status.finish != StopReason.WITHDRAWN
            for status in statuses
        )

    @property
    def _is_single_worker(self) -> bool:
        return self.job.workers == 1 and not self.queue.peers

    @property
    def _orthogonalizes(self) -> bool:
        """A single worker keeps its exact updates, unless the user has asked for orthogonal ones."""
        return self.options.orthogonalize is True if self._is_single_worker else self.options.orthogonalizes

    def _send_block_update(self, block: int, bits: int, final: bool = False) -> None:
        worker_count = self._workers[block]
        orthogonalizes_alone = self._is_single_worker and self._orthogonalizes
        if worker_count == 1 and not self.queue.peers and not orthogonalizes_alone:
            self._base.commit_local_weights(block)
            return
        header = Header(1 / worker_count, bits, final, self._rotation_rng.randrange(NUM_ROTATIONS))
        self._base.send(block, header, self.options.rule(self.period, worker_count))

    def _maintain(self) -> None:
        self.queue.discover()
        self.queue.check_members()
        is_starting = self.status.state == State.ACTIVE and not self.counter.process_steps and not self.status.finished
        if is_starting and self.job.clock.simulated:  # workers do not take turns yet
            return
        self._base.exchange(self.job.clock.now())
        state = self.status.state
        if state == State.JOINING:  # otherwise, the updates of peers with faster links would crowd out the download
            self._period_controller.share_transfer_time()
        if state == State.ACTIVE and not self.delivery.complete:
            log.warning(
                "worker %d: missed updates that are no longer buffered; fetching the current global weights from a"
                " peer",
                self.me.rank,
            )
            self.status.join_again()
        elif state == State.JOINING and self.delivery.complete:
            self._activate_with_received_base()
        elif state == State.JOINING and self._had_global_weights and self._must_restart_from_local_base():
            self._base.reset_weights()
            self._base.begin()
            self.status.activate_with_local_weights()

    def _activate_with_received_base(self) -> None:
        """Start training from the global weights that were just received from a peer."""
        if not self._had_global_weights:
            self.steps = max((peer.status.step for peer in self.queue.peers), default=self.steps)
        self._had_global_weights = True
        self._base.reset_weights()  # discard local steps taken on a mix of old and newly downloaded weights
        self.status.activate_with_local_weights()

    def _must_restart_from_local_base(self) -> bool:
        """Return whether no worker has current weights, so this one, the lowest trained rank, must use its old copy."""
        trained_peers = [peer for peer in self.queue.expected() if peer.status.process_steps]
        return first_weights.weights_are_lost(self.queue) and all(self.me < peer.member for peer in trained_peers)

    def _wait_for_global_weights(self) -> None:
        """Wait for a peer's global weights. The timeout avoids a deadlock if the peers are blocked on this rank."""
        received_bytes = -1
        clock = self.job.clock
        start_time = deadline = clock.polling_time()
        while not self.delivery.complete and not self._interrupted():
            if received_bytes != self.queue.received_bytes:
                received_bytes = self.queue.received_bytes
                deadline = clock.polling_time() + WEIGHT_REQUEST_TIMEOUT_S
            elif clock.polling_time() > deadline:
                break
            clock.idle(poll_backoff_s(clock.polling_time() - start_time))
            self._maintain()
        self.flat.reshard()

    def answer(self) -> None:
        """Apply and relay updates while training is paused, so that peers need not buffer them for this worker."""
        if not self.snapshots.is_loaded and self.departure.is_in_job():
            self.flat.synchronize()
            self._maintain()
            self.snapshots.publish_if_due()

    # ---- divergence

    def check_weights(self) -> bool:
        """Return False if the weights have diverged or are being refetched; see `Exchange.check_weights`."""
        return super().check_weights() and self.status.state != State.JOINING

    def _replace_weights(self) -> RecoveryResult:
        """Recover from divergence by resetting to the global weights, which never receive diverged updates."""
        if not self.queue.peers:  # without peers, local weights are copied into the global ones unchecked
            return RecoveryResult.IMPOSSIBLE
        self._base.finish()
        self._base.reset_weights()
        self.flat.reshard()
        return RecoveryResult.DONE

    # ---- consensus, metrics and checkpoints

    def central(self) -> Tensor | None:
        """Return a copy of the global weights for evaluation, or None on one host, which averages the local models."""
        if self.job.hosts is None or not self.delivery.complete:
            return None
        return self.base.to("cpu", self.flat.vector.dtype, copy=True)

    def stats(self) -> dict[str, float | None]:
        return {
            "sent": self.delivery.packets_sent,
            "received": self.delivery.packets_received,
            "sent_bytes": self.queue.sent_bytes,
            "merged_bytes": self.queue.received_bytes,
            "kept_bytes": sum(log.kept_bytes for log in self.delivery.logs),
            "bases_received": self.delivery.bases_received,
            "peers": len(self.queue.peers),
            "period": self.period,
            "bits": self._period_controller.bits,
            "orthogonalizes": int(self._orthogonalizes),
            **super().stats(),
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the global step and whether the outer optimizer orthogonalizes its updates."""
        return {**super().state_dict(), **self.options.decisions()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        check_state(self, state, "job_step")
        self.counter.loaded_job_step = state["job_step"]
        self.options = self.options.resumed(state)

    # ---- shutdown

    def _showing_last_updates(self) -> contextlib.AbstractContextManager[None]:
        """Show how much other hosts have read of the queued packets and of one last packet per block."""
        peers = [peer for peer in self.queue.expected() if not self.transport.same_host(self.me, peer.member)]
        read_bytes = sum(peer.bytes_read for peer in peers)
        last_bytes = round_bytes(self._base.weights.blocks, self._last_packet_bits(), self.flat.vector.dtype)
        return show_progress(
            "the last updates",
            sum(peer.bytes_queued + last_bytes for peer in peers) - read_bytes,
            enabled=bool(peers) and self.job.local_rank == 0,
            done_bytes=lambda: sum(peer.bytes_read for peer in peers) - read_bytes,
        )

    def _last_packet_bits(self) -> int:
        """Error feedback cannot correct the last update, so use two bits unless a network link would delay shutdown."""
        return self._period_controller.bits if seconds_per_byte(self.queue.peers) else 2

    def _stay(self, timeout_s: float) -> None:
        self.departure.after_late_answer = lambda: None  # the bytes of a final average do not count
        self._send_last_packets(final=True)
        super()._stay(timeout_s)

    def _send_last_packets(self, final: bool) -> None:
        if self.delivery.closed:
            return
        if self.delivery.complete:
            bits = self._last_packet_bits()
            for block in self._base.blocks:
                self._send_block_update(block, bits, final)
        self._base.finish()
        self.delivery.close()

    def _leave(self, timeout_s: float) -> bool:
        """Send the last updates and load the global weights. Return True if elected to output the final model."""
        self._send_last_packets(final=False)
        shutdown = ShutdownProtocol(self.delivery, self.job, self._maintain, timeout_s)
        shard = self.job.shard
        if shard is None or shard.index == 0:
            holds_final_model = shutdown.run()
            if shard is not None:
                shard.broadcast_flag_async(holds_final_model, self.flat.vector.device)[1].wait()
        else:  # follow shard 0's decision, so that all shards of the final model are on the same worker
            self.status.become_leaving()
            decision_tensor, broadcast_work = shard.broadcast_flag_async(False, self.flat.vector.device)
            self._answer_while(lambda: not broadcast_work.is_completed(), float("inf"))
            broadcast_work.wait()
            holds_final_model = shutdown.run(decided=bool(decision_tensor))
        self._base.reset_weights()
        return holds_final_model
