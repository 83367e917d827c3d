"""Gossip of one vector of weights: start, pushes, merges, and the hand-over of the mass at the end."""

from __future__ import annotations

import math
import random
import time
from dataclasses import replace
from typing import Any, Literal

from torch import Event, Tensor

from gosgd.gossip.communication.membership.member import State, StopReason, WorkerId
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.copy_backends import TRANSIT_STEPS
from gosgd.gossip.communication.queue.copying import WeightCopier
from gosgd.gossip.communication.queue.device_timer import DeviceTimer
from gosgd.gossip.communication.queue.mass import TOTAL
from gosgd.gossip.communication.queue.message import Copies, MessageId
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.methods.base import log
from gosgd.gossip.methods.gosgd import leaving, receiving, weight_request
from gosgd.gossip.methods.gosgd.automatic_rate import AUTO, AutomaticRate
from gosgd.gossip.methods.gosgd.compensation import Compensation
from gosgd.gossip.methods.gosgd.link_pacer import LinkPacer
from gosgd.gossip.methods.gosgd.options import WIRES, GoSGDConfig
from gosgd.gossip.methods.gosgd.peer_selection import ADAPTIVE, UNIFORM, chooser
from gosgd.gossip.methods.gosgd.protocol import MessageQueue
from gosgd.gossip.methods.gosgd.push_policy import (
    AdaptivePushes,
    ByteBudget,
    ProportionalPushes,
    PushPolicy,
    RandomPushes,
)
from gosgd.gossip.methods.peer_exchange import PeerExchange
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.runtime.trace import message
from gosgd.gossip.runtime.traits.peers import GossipTraits
from gosgd.gossip.weights.divergence import Magnitude
from gosgd.gossip.weights.sharded_replicas import Shard


class VectorGossip(PeerExchange):
    """The part of `GoSGD` that its groups of added tensors have too. A subclass opens the transport."""

    Options = GoSGDConfig
    options: GoSGDConfig
    queue: MessageQueue
    kind = GossipTraits(has_mass=True, shards=True)

    def _message_spec(self, slots: int) -> VectorSpec:
        spec = self._vector_spec(slots, WIRES[self.options.wire_dtype])
        return replace(spec, buffers=self.flat.dimension - self.flat.parameter_size)

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        spec = self.transport.spec
        parts = [spec.part(block) for block in range(spec.blocks)]
        self._copier = WeightCopier(self.flat, self.seed, parts=parts, worker=self.me)
        slot_limit = spec.slots if self.options.saves_memory(self.flat.dimension) else 0
        self.queue = MessageQueue(
            self.transport,
            self.initial,
            self._write,
            self._merge,
            self.options.patience,
            slot_limit=slot_limit,
            transit_steps=TRANSIT_STEPS if self._copier.backend.asynchronous and not self.job.clock.simulated else 0,
            approve=self._approve,
        )
        self._consensus.masses = self.queue.masses
        self._generator = random.Random(repr((self.seed, *self.me)))
        self._bytes = spec.message_bytes()
        self._request = weight_request.WeightRequest(self.queue, self.flat)
        self._parameter_blocks = [self.flat.vector[: self.flat.parameter_size][part] for part in parts]
        self._newest_magnitudes: dict[int, Magnitude] = {}  # by block
        self._magnitudes: dict[MessageId, Magnitude] = {}  # of messages that are not announced yet
        self._pushes = self._policy(ByteBudget(self.options.max_bandwidth, self._bytes, self.job.clock))
        self._compensation = Compensation(self.queue, self.options.compensate)
        self._automatic: AutomaticRate | None = None
        self._rate_shown = False
        self._apply_rho()

    def _policy(self, budget: ByteBudget) -> PushPolicy:
        options = self.options
        if options.peers == ADAPTIVE:
            return AdaptivePushes(self.queue, options.first_rho, self._generator, budget)
        choose = chooser(options.peers, options.leave_host, self._on_this_host)
        policy = RandomPushes if options.peers == UNIFORM else ProportionalPushes
        return policy(self.queue, options.first_rho, self._generator, budget, choose)

    def _on_this_host(self, rank: int) -> bool:
        """Return whether the worker with this rank runs on this host, or on this node of a simulated cluster."""
        member = WorkerId(rank, self.transport.generations()[rank] - 1)
        return self.transport.same_host(self.me, member) and self.job.clock.same_node(self.me.rank, rank)

    @property
    def rho(self) -> float:
        """Messages per local step, on average. With `rho="auto"` it is the rate that is in effect now.

        It may be set to a number or to `"auto"` during training.

        The memory for messages is that for the initial rho. On one host it grows if it does not suffice. Between hosts
        it stays, and with a much larger rho messages are skipped.
        """
        if self._automatic is not None and self._automatic.rate is not None:
            return self._automatic.rate.rho
        return self._pushes.rho

    @rho.setter
    def rho(self, rho: float | Literal["auto"]) -> None:
        options = self.Options.of(**{**dict(self.options), "rho": rho})
        options.check(self.job.workers)
        self.options = options
        self._apply_rho()

    def _apply_rho(self) -> None:
        """Let the push policy follow the option `rho`."""
        if self.options.rho != AUTO:
            self._automatic = None
            self._copier.timer = None
            self._pushes.rho = self.options.first_rho
            self._pushes.pace_with(None)
        elif self._automatic is None:
            pacer = LinkPacer(self.queue, self._bytes, (self.job.shard or Shard()).count, self._generator)
            if self._copier.backend.asynchronous:
                self._copier.timer = DeviceTimer(self._copier.backend, self.transport.blocks)
            highest = self.options.highest_rate(self.transport.capacity)
            self._automatic = AutomaticRate(self.queue, pacer, highest, self._copier.timer)
            self._pushes.rho = self._automatic.rho
            self._pushes.pace_with(pacer)

    @property
    def mass(self) -> int:
        """Mass of this worker in shares; the job has `gosgd.gossip.communication.queue.mass.TOTAL`."""
        return self.queue.mass

    def _maintain(self) -> None:
        receiving.poll(self.queue, self.steps)

    def _joined(self) -> None:
        if self.job.hosts is not None:
            receiving.pass_weights_on(self.queue, self.steps)

    def step(self) -> None:
        """Push if it is time for it, then merge the received messages."""
        self.count_step()
        if self._runtime.guard.recovery.pending:
            return
        self._copier.backend.wait_for_last_step()
        start_time = time.perf_counter()
        self._compensation.count_update()
        self._pushes.mass_factor = self._compensation.mass_factor
        self._pushes.push_next(self.steps)
        self._pushes.after_step(self.steps)
        receiving.poll(self.queue, self.steps)
        self._copier.backend.end_step()
        if self._automatic is not None:
            self._adapt_rate(self._automatic, start_time)

    def _replace_weights(self) -> RecoveryResult:
        """Wait for the weights of a peer, like a worker that joins."""
        # The processes of a sharded worker cannot make a step while some of them have bad weights.
        patience_s = first_weights.PATIENCE_S if self.job.shard is None else math.inf
        result = self._request.wait(self.steps, patience_s, self._interrupted)
        if result is RecoveryResult.IMPOSSIBLE and self.flat.nonfinite() is None:
            self.status.begin_again()
        self.flat.reshard()
        return result

    def _adapt_rate(self, automatic: AutomaticRate, exchange_began: float) -> None:
        """Measure this step, and follow the rate if it has been chosen anew. The first worker shows it once."""
        now = time.perf_counter()
        automatic.meter.add_exchange(now - exchange_began)
        if not automatic.end_step(now):
            return
        self._pushes.rho = automatic.rho
        if not self._rate_shown and automatic.rate is not None and automatic.settled:
            self._rate_shown = True
            first_process = self.me.generation == 0 and (self.job.shard or Shard()).index == 0
            if first_process and self.queue.peers and self.evaluates():
                self._show(automatic.rate.describe())

    def answer(self) -> None:
        """Merge messages and pass their mass on, so that a pause neither holds mass nor lets the weights become old."""
        if self._consensus.in_model or self._runtime.guard.recovery.pending:
            return
        if self._runtime.guard.watch.suspects and not self.check_weights():
            return
        self.flat.synchronize()
        self._answer()

    def receive(self) -> None:
        """Merge the messages that have arrived, and send none."""
        if not self._consensus.in_model and not self._runtime.guard.recovery.pending:
            self.flat.synchronize()
            receiving.poll(self.queue, self.steps)

    def _answer(self) -> None:
        self._pushes.push_next(self.steps)
        receiving.poll(self.queue, self.steps)
        # After deaths the living hold less than `TOTAL`. A third is added for what is in messages, which nobody holds:
        # otherwise each message between others would make this worker send one, too.
        held = [self.queue.masses[0], *(peer.status.held_mass for peer in self.queue.reachable())]
        whole = min(TOTAL // self.transport.blocks, 4 * sum(held) // 3)
        average = whole // len(held) + 1  # initial masses are rounded
        peers = [peer for peer in self._pushes.receivers(self.steps) if not peer.status.finished]
        copies: Copies = {}
        for peer in self._generator.sample(peers, len(peers)):
            if self.queue.masses[0] > average:  # the other blocks follow a push by some steps
                self._pushes.push(peer, self.steps, copies=copies)
        self._consensus.publish_if_due()

    def _record_message(self, do: str, message_id: MessageId, **fields: float) -> None:
        """Record a push or a merge. Without a trace, its name is not computed."""
        if self.tracer.on:
            part = self.transport.spec.part(message_id.block)
            self._record_move(do, message=message(message_id), part=[part.start, part.stop], **fields)

    def _write(self, slot: Tensor | None, message_id: MessageId) -> Event | None:
        block = message_id.block
        event = None
        if slot is not None and self._copier.can_measure:
            self._newest_magnitudes[block] = self._copier.write_and_measure(slot, block)
        elif slot is not None:
            # The measurement comes first, so that a GPU has completed it when it has completed the copy.
            self._newest_magnitudes[block] = self._runtime.guard.watch.measure(self._parameter_blocks[block])
            event = self._copier.write(slot, block)
        self._magnitudes[message_id] = self._newest_magnitudes[block]
        self._record_message("push", message_id)
        return event

    def _approve(self, message_id: MessageId) -> bool:
        magnitude = self._magnitudes.pop(message_id)
        # The weights were examined before the worker began to leave, and it has to hand over its mass.
        return self.status.state == State.LEAVING or self._runtime.guard.watch.approves(magnitude)

    def _merge(self, slot: Tensor, weight: float, step: int, message_id: MessageId) -> Event | None:
        staleness = max(0, self.view.status(message_id.sender).step - step)
        event = self._merge_weights(slot, weight, staleness, message_id)
        self.flat.write_back(self.transport.spec.part(message_id.block))
        if message_id.block == 0:
            self._pushes.merged(weight, message_id.sender)
        self._record_message("merge", message_id, weight=weight)
        if self.status.state == State.JOINING and not self._process_steps:
            self.steps = step
        self._copier.record_staleness(staleness)
        return event

    def _merge_weights(self, slot: Tensor, weight: float, staleness: int, message_id: MessageId) -> Event | None:
        return self._copier.merge(slot, weight, self.steps, message_id.block)

    def stats(self) -> dict[str, float | None]:
        """Return counts since the start, and the steps between messages and their merges since the last call."""
        counters = self.queue.counters
        mean, most = self._copier.staleness()
        return {
            "mass": self.queue.mass / TOTAL,
            "sent": counters.sent,
            "received": counters.received,
            "returned": counters.returned,
            "skipped": counters.skipped,
            "skipped_bandwidth": counters.skipped_bandwidth,
            "sent_bytes": counters.sent * self._bytes,
            "merged_bytes": counters.received * self._bytes,
            "peers": len(self.queue.peers),
            "staleness_mean": mean,
            "staleness_max": most,
            "message_distance": self._copier.message_distance(),
            # Only for programs of earlier releases: it lags behind the error, and includes the age of the messages.
            "consensus_estimate": self._copier.consensus_error(len(self.queue.peers) + 1),
            "mass_reissued": self.status.minted_mass / TOTAL,
            **self._rate_stats(),
            **super().stats(),
        }

    def _rate_stats(self) -> dict[str, float | None]:
        if self._automatic is None:
            return {}
        rate = self._automatic.rate
        return {"rho": self.rho, "rho_between_hosts": None if rate is None else rate.between_hosts}

    def state_dict(self) -> dict[str, Any]:
        """Return the progress of the job, and the state of the random generator that chooses times and receivers."""
        return {"generator": self._generator.getstate(), **super().state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`. Call it before `start`."""
        self._check_state(state, "generator")
        self._loaded_job_step = state.get("job_step", 0)
        version, internal, gauss = state["generator"]
        self._generator.setstate((version, tuple(internal), gauss))

    def _leave(self, timeout_s: float) -> bool:
        """Leave the queue, and return whether this worker has ended with the whole mass."""
        shard = self.job.shard
        if shard is None:
            return self._leave_queue(timeout_s)
        # The shards of a replica must all be the last ones of their jobs, or none of them: the first one decides.
        if shard.index == 0:
            is_last = self._leave_queue(timeout_s)
            shard.from_first(is_last, self.flat.vector.device)[1].wait()
            return is_last
        flag, decision = shard.from_first(False, self.flat.vector.device)
        self._answer_while(lambda: not decision.is_completed(), math.inf)
        if bool(flag):
            self._answer_while(lambda: bool(self.queue.expected()), timeout_s)
        self._leave_queue(timeout_s)
        return bool(flag)

    def _leave_queue(self, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        progress = None
        while (is_last := leaving.leave(self.queue, self.steps)) is None:
            present = self.queue.mass, sum(len(peer.pending) for peer in self.queue.peers)
            if present != progress and self.status.finish == StopReason.ALL_STEPS_DONE:
                progress = present  # a slow link may need longer than `timeout_s` for all blocks
                deadline = time.monotonic() + timeout_s
            if time.monotonic() > deadline:
                log.warning(
                    "worker %d: exited after waiting %.0f s for its peers to read its last messages, so its latest"
                    " updates may be missing from the consensus model",
                    self.me.rank,
                    timeout_s,
                )
                break
            self.job.clock.idle(0.001)
        self.queue.finish()
        return bool(is_last)
