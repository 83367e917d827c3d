"""Runs algorithm.py on one flat vector: builds its queue and policy, and drives it from a worker's life cycle."""

import math
import random
import time
from dataclasses import replace
from typing import Any, Literal

import torch

from gosgd.gossip.communication.membership.member import JobPhase, State, StopReason, WorkerId
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.chain_average import ChainAverage
from gosgd.gossip.communication.queue.copy_backends import TRANSIT_STEPS
from gosgd.gossip.communication.queue.device_timer import DeviceTimer
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.cuda_ipc import get_cuda_ipc
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout, show_progress
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.methods.base import check_state, log
from gosgd.gossip.methods.gosgd.algorithm import PushSum
from gosgd.gossip.methods.gosgd.automatic_rate import AUTO, AutomaticRate, assumed_message_cost_s
from gosgd.gossip.methods.gosgd.compensation import Compensation
from gosgd.gossip.methods.gosgd.link_pacer import LinkPacer
from gosgd.gossip.methods.gosgd.load_filter import LoadFilter
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.gosgd.payload import WeightPayload
from gosgd.gossip.methods.gosgd.peer_selection import ADAPTIVE, UNIFORM, chooser
from gosgd.gossip.methods.gosgd.protocol import MessageQueue
from gosgd.gossip.methods.gosgd.push_policy import (
    AdaptivePushes,
    ByteBudget,
    ProportionalPushes,
    PushPolicy,
    RandomPushes,
)
from gosgd.gossip.methods.gosgd.streaming import StreamingPushes
from gosgd.gossip.methods.gosgd.weight_request import WeightRequest
from gosgd.gossip.methods.peer_exchange import PeerExchange
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.runtime.traits.peers import GossipTraits
from gosgd.gossip.weights.sharded_replicas import Shard

_SMALL_GPU_FRACTION = 0.01
"""Message buffers that take more of the GPU's memory are allocated only when it is known how much training needs."""
_STEPS_TO_PEAK_MEMORY = 2
"""The first step creates the optimizer state, so the second is the first that has it beside the activations."""
_FORWARD_TIMEOUT_S = 3.0


class VectorGossip(PeerExchange):
    """Push-sum gossip on one flat vector: the model's weights, or a group of tensors that are added during training.

    Args:
        leader: for such a group, the exchange of the model. The two share their steps, loads, optimizers and bandwidth.
        mass: the initial mass, if it is not an equal share.
    """

    Options = GoSGDConfig
    options: GoSGDConfig
    queue: MessageQueue
    traits = GossipTraits(has_mass=True, shards=True)

    def _message_spec(self, slots: int) -> VectorSpec:
        flat = self.flat
        buffers = flat.dimension - flat.parameter_size
        spec = self.options.message_spec(flat.dimension, flat.vector.dtype, buffers, flat.parameter_starts)
        fingerprint = flat.fingerprint ^ self.options.chosen_blocks()  # peers must split the weights the same way
        if spec.wire_format is not None:  # a peer with another compressor would misread the messages
            fingerprint ^= spec.wire_format.fingerprint
        return replace(spec, slots=slots, fingerprint=fingerprint)

    def _open_transport(self) -> Transport:
        spec = self._message_spec(self.options.message_slots(self.flat.dimension))
        ipc = None if self.options.memory == "host" else get_cuda_ipc(self.flat.vector)
        return SharedMemory(self.job.directory, self.job.rank, spec, ipc=ipc)

    def _initial_mass(self) -> int:
        return super()._initial_mass() if self._given_mass is None else self._given_mass

    def __init__(
        self, *arguments: Any, leader: VectorGossip | None = None, mass: int | None = None, **options: Any
    ) -> None:
        self._leader = leader or self
        self._given_mass = mass
        super().__init__(*arguments, **options)
        spec, clock = self.transport.spec, self.job.clock
        self._message_bytes = spec.message_bytes(for_scaling=clock.model_bytes is not None)
        self._byte_budget = ByteBudget(self.options.max_bandwidth, self._message_bytes, clock)
        self.payload = WeightPayload(
            self,
            self.guard.watch,
            self._byte_budget,
            LoadFilter(self.transport, self._leader.loads.warn),
            self._leader.loads.settle_if_new,
        )
        self._copier = self.payload.copier
        self.queue = MessageQueue(
            self.transport,
            self.payload,
            self.options.patience,
            slot_limit=self.options.slot_limit(self.flat.dimension, spec.slots, clock.simulated),
            transit_steps=TRANSIT_STEPS if self._copier.backend.asynchronous and not clock.simulated else 0,
        )
        self._generator = random.Random(repr((self.seed, *self.me)))
        self.policy = self._create_policy(self._byte_budget)
        self.algorithm = PushSum(self.queue, self.policy, self.initial)
        self.snapshots.masses = self.algorithm.masses
        self._weight_request = WeightRequest(self.algorithm, self.flat)
        self._compensation = Compensation(self.queue, self.options.compensate)
        self._has_compressor_state = False
        self._rate_tuner: AutomaticRate | None = None
        self._has_logged_rate = False
        self._apply_rho()
        if self.status.reads_gpu and self.flat.vector.is_cuda:
            self._plan_gpu_slots()
        self.counter.sent_bytes = lambda: self.payload.sent_bytes
        if self.transport.capacity > 1:
            self.counter.last_sent_step = lambda: min(self.algorithm.pushed_at)
        if leader is not None:
            self.counter.leader = leader.counter
            self.watches_loads = False  # the script does not know this module, so the leader watches for it
            self.guard.recovery.optimizers = leader.guard.recovery.optimizers
            self._interrupted = leader._interrupted
            self.transport.deadline = leader.transport.deadline
            self._byte_budget.share_with(leader._byte_budget)

    def _plan_gpu_slots(self) -> None:
        spec, vector = self.transport.spec, self.flat.vector
        nbytes = spec.slots * spec.block_size * vector.element_size()
        is_small = nbytes < _SMALL_GPU_FRACTION * torch.cuda.get_device_properties(vector.device).total_memory
        self.transport.postpones_slots = not (is_small or self.job.clock.simulated or self.options.memory == "device")
        # Buffers that are allocated before the peak is known leave room for the gradients and for Adam's state.
        self.transport.leave_room(3 * self.flat.parameter_size)

    def _create_policy(self, budget: ByteBudget) -> PushPolicy:
        options = self.options
        if options.peers == ADAPTIVE:
            return AdaptivePushes(self.queue, options.first_rho, self._generator, budget)
        choose_peer = chooser(options.peers, options.leave_host, self._on_this_host)
        if options.can_stream and (self.transport.blocks > 1 or (options.rho == AUTO and self.job.spans_hosts)):
            return StreamingPushes(self.queue, options.first_rho, self._generator, budget, choose_peer)
        policy_class = RandomPushes if options.peers == UNIFORM else ProportionalPushes
        return policy_class(self.queue, options.first_rho, self._generator, budget, choose_peer)

    def _on_this_host(self, rank: int) -> bool:
        """Return whether the worker with this rank runs on this host, or on this node of a simulated cluster."""
        worker_id = WorkerId(rank, self.transport.generations()[rank] - 1)
        return self.transport.same_host(self.me, worker_id) and self.job.clock.same_node(self.me.rank, rank)

    @property
    def rho(self) -> float:
        """Average number of messages per local step. With `rho="auto"`, the current effective rate.

        It may be set to a number or to `"auto"` during training. Message buffers are sized for the initial rho. They
        grow on demand on a single host, but are fixed in a multi-host job, where a much larger rho skips messages.
        """
        if self._rate_tuner is not None and self._rate_tuner.rate is not None:
            return self._rate_tuner.rate.rho
        return self.policy.rho

    @rho.setter
    def rho(self, rho: float | Literal["auto"]) -> None:
        options = self.Options.of(**{**dict(self.options), "rho": rho})
        options.check(self.job.workers)
        self.options = options
        self._apply_rho()

    def _apply_rho(self) -> None:
        if self.options.rho != AUTO:
            self._rate_tuner = None
            self._copier.timer = None
            self.policy.rho = self.options.first_rho
            self.policy.intra_host_rho = 0.0
            self.policy.set_pacer(None)
        elif self._rate_tuner is None:
            self._rate_tuner = self._create_rate_tuner()
            self._use_tuned_rate(self._rate_tuner)
            self.policy.set_pacer(self._rate_tuner.pacer)

    def _create_rate_tuner(self) -> AutomaticRate:
        clock, blocks = self.job.clock, self.transport.blocks
        assumed_message_s = 0.0
        if clock.simulated:
            assumed_message_s = clock.message_s or assumed_message_cost_s(self.transport.spec, clock.model_bytes)
        elif self._copier.backend.asynchronous:
            self._copier.timer = DeviceTimer(self._copier.backend, blocks)
        return AutomaticRate(
            self.queue,
            LinkPacer(self.queue, self._message_bytes // blocks),
            self.options.highest_rate(self.transport.capacity),
            self._copier.timer,
            self.policy.separates_hosts,
            assumed_message_s,
        )

    def _use_tuned_rate(self, rate_tuner: AutomaticRate) -> None:
        self.policy.rho = rate_tuner.rho
        self.policy.intra_host_rho = rate_tuner.intra_host_rho

    @property
    def mass(self) -> int:  # type: ignore[override]
        """This worker's push-sum weight as a fixed-point integer, where `TOTAL_MASS` represents 1."""
        return self.algorithm.mass

    @property
    def lr_factor(self) -> float:  # type: ignore[override]
        """Learning rate multiplier for the next update, which compensates for message delays."""
        return self._compensation.lr_factor

    @property
    def is_recovering(self) -> bool:
        """Whether this worker is waiting for a peer's weights, because its own have diverged."""
        return self.guard.recovery.pending

    def start_without_waiting(self) -> None:
        """Like `start`, but a worker without mass gets its weights from later calls of `receive`."""
        self.flat.synchronize()
        self.transport.reserve()
        self._weights_ready()
        if self.initial:
            self.status.become_active()
            self.status.set_job_phase(JobPhase.BEGUN)
        else:
            self.status.become_joining()
        self.transport.appear()

    def _weights_ready(self) -> None:
        super()._weights_ready()
        for block in range(self.transport.blocks):
            self.payload.monitor.weights_replaced(block)

    def _begin_with_own_weights(self) -> None:
        if self.steps and not self._has_compressor_state:
            self.payload.monitor.distances_unknown()

    def _maintain(self) -> None:
        self.algorithm.poll(self.steps)

    def _joined(self) -> None:
        """Pass weights from another host on to this host's joining workers. The buffers may not hold all at once."""
        if self.job.hosts is None:
            return
        deadline = time.monotonic() + _FORWARD_TIMEOUT_S
        while time.monotonic() < deadline and any(
            self.transport.same_host(self.me, peer.member) for peer in self.queue.joining_peers()
        ):
            self._maintain()
            time.sleep(0.001)

    def step(self) -> None:
        """Send the weights to peers if it is time to, then average the received weights into the model."""
        self.count_step()
        if self.guard.recovery.pending:
            return
        if self.transport.postpones_slots and self.counter.process_steps >= _STEPS_TO_PEAK_MEMORY:
            self.transport.leave_room(0)
            self.transport.grow()
        self._copier.backend.wait_for_last_step()
        start_time = self.job.clock.now()
        self._compensation.count_update(self.algorithm.mass)
        self.algorithm.share_factor = self._compensation.mass_factor
        self.policy.count_step()
        if self.queue.is_read_at_this_instant():
            # Lower ranks run first in a simulation, and would find their previous messages unread and skip pushes.
            self.algorithm.receive()  # those peers may in turn push to this worker
            self.job.clock.yield_turn()
        self.algorithm.step(self.steps)
        self.payload.monitor.end_step()
        self._copier.backend.end_step()
        if self._rate_tuner is not None:
            self._adapt_rate(self._rate_tuner, start_time)

    def merge_before_update(self) -> None:
        """Average the weights received since the last step into the model, just before the optimizer step."""
        self.policy.before_early_merge()
        self.algorithm.receive()

    def exchange_within_step(self) -> None:
        """Merge the weights that have arrived during a micro-batch, and send the blocks that have become due."""
        clock = self.job.clock
        self._copier.backend.end_micro_batch()  # a host that is far ahead of its GPU would look for messages too early
        start_time = clock.now()
        self._leader.loads.settle_if_new()
        self.merge_before_update()
        self.algorithm.push_within_step(self.steps)
        if self._rate_tuner is not None:
            self._rate_tuner.pacer.count_chance()
            self._rate_tuner.meter.add_exchange_time(clock.now() - start_time)

    def _replace_weights(self) -> RecoveryResult:
        """Recover from divergence by requesting a peer's weights, as a joining worker does."""
        # A sharded worker waits indefinitely, because it cannot take a step while any shard has diverged.
        timeout_s = first_weights.WEIGHT_REQUEST_TIMEOUT_S if self.job.shard is None else math.inf
        result = self._weight_request.wait(self.steps, timeout_s, self._interrupted)
        if result is RecoveryResult.IMPOSSIBLE and self.flat.nonfinite() is None:
            self.status.activate_with_local_weights()
        self.flat.reshard()
        return result

    def _adapt_rate(self, rate_tuner: AutomaticRate, exchange_start_time: float) -> None:
        """Time this step and retune the message rate. One worker logs the rate once it has enough measurements."""
        now = self.job.clock.now()
        rate_tuner.meter.add_exchange_time(now - exchange_start_time)
        if not rate_tuner.end_step(now):
            return
        self._use_tuned_rate(rate_tuner)
        if not self._has_logged_rate and rate_tuner.rate is not None and rate_tuner.has_settled:
            self._has_logged_rate = True
            is_first_process = self.me.generation == 0 and (self.job.shard or Shard()).index == 0
            if is_first_process and self.queue.peers and self.evaluates():
                self.show(rate_tuner.rate.describe())

    def answer(self) -> None:
        """Merge messages while training is paused. Excess push-sum weight is sent on, since it gets no updates here."""
        if self.snapshots.is_loaded or self.guard.recovery.pending:
            return
        if self.guard.watch.suspects_divergence and not self.check_weights():
            return
        self.flat.synchronize()
        self._answer()

    def receive(self) -> None:
        """Merge the weights received from peers into the model, without starting a new exchange."""
        if not self.snapshots.is_loaded and not self.guard.recovery.pending:
            self.flat.synchronize()
            self.algorithm.poll(self.steps)

    def _answer(self) -> None:
        self.algorithm.idle(self.steps)
        self.snapshots.publish_if_due()

    def stats(self) -> dict[str, float | None]:
        """Return cumulative message counts, and the message staleness in steps since the last call."""
        counters = self.queue.counters
        mean_staleness, max_staleness = self._copier.staleness()
        return {
            "mass": self.mass / TOTAL_MASS,
            "sent": counters.sent,
            "received": counters.received,
            "returned": counters.returned,
            "skipped": counters.skipped,
            "skipped_bandwidth": counters.skipped_bandwidth,
            "sent_bytes": self.counter.sent_bytes(),
            "merged_bytes": self.payload.merged_bytes,
            "peers": len(self.queue.peers),
            "staleness_mean": mean_staleness,
            "staleness_max": max_staleness,
            "message_distance": self._copier.message_distance(),
            "mass_reissued": self.status.minted_mass / TOTAL_MASS,
            **self._rate_stats(),
            **self.payload.monitor.stats(),
            **super().stats(),
        }

    def _rate_stats(self) -> dict[str, float | None]:
        if self._rate_tuner is None:
            return {}
        rate = self._rate_tuner.rate
        return {"rho": self.rho, "rho_between_hosts": None if rate is None else rate.inter_host_rho}

    def state_dict(self) -> dict[str, Any]:
        """Return the global step, and the states of the compressors and of the RNG that chooses pushes."""
        state = {"generator": self._generator.getstate(), **super().state_dict()}
        codec = self._copier.codec
        if codec is not None and (compressors := codec.state_dict()):
            state["compressors"] = compressors
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        check_state(self, state, "generator")
        self.counter.loaded_job_step = state.get("job_step", 0)
        version, internal_state, gauss_next = state["generator"]
        self._generator.setstate((version, tuple(internal_state), gauss_next))
        if self._copier.codec is None or "compressors" not in state:
            return
        self._has_compressor_state = self._copier.codec.load_state_dict(state["compressors"])
        if not self._has_compressor_state:
            log.warning(
                "worker %d: the checkpoint has another compressor or other blocks, so the compressor starts afresh",
                self.me.rank,
            )

    def _leave(self, timeout_s: float) -> bool:
        """Contribute this worker's weights and mass to the job. Return True if it now holds the final average."""
        shard = self.job.shard
        if shard is None:
            return self._contribute(timeout_s)
        # Shard 0 decides which replica exits last, so that all shards of the final averaged model end up there.
        if shard.index == 0:
            is_last = self._contribute(timeout_s)
            shard.broadcast_flag_async(is_last, self.flat.vector.device)[1].wait()
            return is_last
        is_last_tensor, broadcast_work = shard.broadcast_flag_async(False, self.flat.vector.device)
        self._answer_while(lambda: not broadcast_work.is_completed(), math.inf)
        broadcast_work.wait()
        self._contribute(timeout_s, must_be_last=bool(is_last_tensor))
        return bool(is_last_tensor)

    def leave_after_leader(self, is_last: bool, timeout_s: float) -> None:
        """Leave so that the worker with the final model (`is_last`) also gets the average of this vector."""
        if is_last:
            self.algorithm.discover()
            self._answer_while(lambda: bool(self.queue.expected()), timeout_s)
        self.holds_consensus = self._hand_over_mass(timeout_s)
        self.departure.has_left = True

    def _contribute(self, timeout_s: float, must_be_last: bool | None = None) -> bool:
        """Average along a chain of hosts if all workers finish together, and otherwise hand the mass to a peer."""
        is_root = all(self.me < peer.member for peer in self.queue.expected())
        has_finished = self.status.state == State.ACTIVE and self.status.finish == StopReason.ALL_STEPS_DONE
        # A trace can only record merges of messages.
        if self.job.hosts is not None and has_finished and must_be_last in (None, is_root) and not self.tracer.on:
            chain = ChainAverage(self.queue, self.flat, self.algorithm.masses, timeout_s)
            is_last = chain.run(self._drain, lambda: self._contribute_in_messages(timeout_s, must_be_last))
            self._averaged_along_chain = chain.included
            return is_last
        self.status.withdraw_from_chain()
        return self._contribute_in_messages(timeout_s, must_be_last)

    def _contribute_in_messages(self, timeout_s: float, must_be_last: bool | None) -> bool:
        if must_be_last:
            self._answer_while(lambda: bool(self.queue.expected()), timeout_s)
        with show_progress("the last weights", self.flat.vector.nbytes, self.job.hosts is not None, sends=True):
            return self._hand_over_mass(timeout_s)

    def _drain(self) -> bool:
        self._maintain()
        self.queue.finish()
        return not any(peer.pending for peer in self.queue.expected())

    def _hand_over_mass(self, timeout_s: float) -> bool:
        timeout = TransferTimeout(self.transport, timeout_s)
        while (is_last := self.algorithm.try_to_leave(self.steps)) is None:
            if timeout.has_expired((self.mass, sum(len(peer.pending) for peer in self.queue.peers))):
                log.log(
                    self.transport.deadline.log_level,
                    "worker %d: exited after waiting %.0f s for its peers to read its last messages, so its latest"
                    " updates may be missing from the consensus model",
                    self.me.rank,
                    timeout_s,
                )
                break
            self.job.clock.idle(0.001)
        self.queue.finish()
        return bool(is_last)
