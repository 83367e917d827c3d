"""The `PeerToPeer` exchange, which passes the records of its channels to the hooks of a `PeerRule`."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from fractions import Fraction
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.channels import Bytes, Channel, Channels
from gosgd.gossip.communication.queue.copy_backends import MemoryPinner
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.remote.host_joining import MultiHostJoinPolicy
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.methods.asynchronous_rule import AsynchronousRule
from gosgd.gossip.methods.base import METHODS, check_state
from gosgd.gossip.methods.construction import vector_spec
from gosgd.gossip.methods.p2p import records
from gosgd.gossip.methods.p2p.leaving import Shutdown
from gosgd.gossip.methods.p2p.link import ChannelLink
from gosgd.gossip.methods.p2p.memory_pool import MemoryPool
from gosgd.gossip.methods.p2p.options import MESSAGE_BUFFERS, PeerToPeerConfig, slot_bytes
from gosgd.gossip.methods.p2p.records import Kind
from gosgd.gossip.methods.p2p.weight_request import WeightRequest
from gosgd.gossip.methods.p2p.working_copy import WorkingCopy
from gosgd.gossip.methods.peer_exchange import PeerExchange
from gosgd.gossip.rules.execution.loading import NO_TRACE_MESSAGE
from gosgd.gossip.rules.peer_rule import PeerMessage
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.runtime.traits.peers import GossipTraits

_FINGERPRINT_SALT = 0x9EE201
"""XORed into the model hash that workers compare on joining, so that another method or wire format is rejected."""


@METHODS.register(PeerToPeerConfig)
class PeerToPeer(PeerExchange):
    """Runs an asynchronous `PeerRule`, such as AD-PSGD. `step()` never waits for another worker."""

    Options = PeerToPeerConfig
    options: PeerToPeerConfig
    queue: Channels
    traits = GossipTraits()

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        pinner = None if self.flat.vector.is_cpu else MemoryPinner(self.flat.vector.device)
        pool = MemoryPool(self.flat.vector.nbytes, pinner)
        self._weights = WorkingCopy(self.flat, pool)
        buffer_bytes = self.transport.spec.slot_bytes
        self.queue = Channels(self.transport, buffer_bytes, self._receive, buffer_bytes // 2, pool.take, pinner)
        self._link = ChannelLink(self.queue, self.flat, self._neighbours, self.seed, lambda line: self.show(line))
        self._rule = AsynchronousRule(self.options.update_rule(), self, lambda line: self.show(line))
        self._rule.on_restore = self._disconnect_all
        self.rule_runner = self._rule.runner
        self.departure.on_release.append(self.rule_runner.close)
        self.tracer.obstacle = NO_TRACE_MESSAGE
        self._tau = Fraction(self.options.tau).limit_denominator(1000)
        self._time_at_start = 0.0
        self._is_healthy: bool | None = None  # None until the weights are checked in this round of hooks
        self._weight_request = WeightRequest(self.queue)
        self._has_received_weights = False
        self._peers_without_weights: list[Channel] = []
        self._open_resets: Counter[Channel] = Counter()
        self._shutdown: Shutdown | None = None
        if isinstance(self.transport, MultiHost):
            self.queue.joining = MultiHostJoinPolicy(self.transport, select_bootstrap_peer=False)

    def _open_transport(self) -> Transport:
        job = self.job
        # This rejects a rank outside the graph, which must happen before the rank is reserved.
        self._neighbours = self.options.neighbours(job.rank, job.directory.founders, self.seed)
        spec = vector_spec(self.options, self.flat, MESSAGE_BUFFERS)
        fingerprint = spec.fingerprint ^ _FINGERPRINT_SALT
        spec = replace(spec, slot_bytes=slot_bytes(self.flat.vector.nbytes), fingerprint=fingerprint)
        if job.hosts is None:
            return SharedMemory(job.directory, job.rank, spec)
        return MultiHost(job.directory, job.rank, spec, job.hosts)

    def overlap(self, optimizer: Optimizer) -> None:
        """Register an optimizer, and attach the rule's gradient hook to it."""
        super().overlap(optimizer)
        self._rule.attach(optimizer)

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job, then initialize the rule from the initial weights; see `PeerExchange.start`."""
        received_weights = super().start(steps, interrupted)
        self._link.set_time(self._time_at_start)
        self._rule.prepare()
        return received_weights

    # ---- training steps

    def step(self) -> None:
        """Call the rule's `on_message` for each message that has arrived, and its `after_step` if that is due."""
        self.rule_runner.end_step(self.steps)
        self.count_step()
        if self.status.state == State.ACTIVE:
            self._communicate(calls_after_step=self.steps // self._tau > (self.steps - 1) // self._tau)
            self._recover_if_diverged()

    def answer(self) -> None:
        """Call the rule's `on_message` while training is paused or finished."""
        if not self.snapshots.is_loaded and self.departure.is_in_job() and self.status.state == State.ACTIVE:
            self.flat.synchronize()
            self._communicate()
            self._recover_if_diverged()
            self.snapshots.publish_if_due()

    def _communicate(self, calls_after_step: bool = False) -> None:
        self._is_healthy = None
        self.queue.discover()
        self.queue.check_members()
        for rank in self._link.update():
            self._disconnect(rank)
        self.queue.poll()
        if calls_after_step and self._has_valid_weights():
            self._call_rule("after_step")
        self._weights.write_back()
        while self._peers_without_weights and self._has_valid_weights():
            peer = self._peers_without_weights.pop()
            if peer in self.queue.peers:
                self._send(peer, Kind.WEIGHTS, vector=self.flat.vector, steps=self.steps, seconds=self._link.time)
        for peer in self.queue.reachable():
            self.queue.flush(peer)

    def _send(self, peer: Channel, kind: Kind, **fields: Any) -> None:
        self.queue.send_snapshot(peer, records.encode(kind, fields, self.flat.vector.device))

    def _receive(self, peer: Channel, record: Bytes) -> None:
        kind, fields = records.decode(record, self.flat.vector.device)
        match kind:
            case Kind.MESSAGE if not self._open_resets[peer] and self._has_valid_weights():
                self._link.deliver(peer, fields, partial(self._call_rule, "on_message"))
            case Kind.WEIGHT_REQUEST:
                self._peers_without_weights.append(peer)
            case Kind.WEIGHTS if self.status.state == State.JOINING:
                self._load_peer_weights(**fields)
            case Kind.RESET:
                self._disconnect(peer.member.rank)
                self._send(peer, Kind.RESET_DONE)
            case Kind.RESET_DONE:
                self._open_resets[peer] -= 1
            case Kind.FINAL_WEIGHTS if self._shutdown is not None:
                self._shutdown.add_to_mean(**fields)

    def _call_rule(self, hook: str, *message: PeerMessage) -> None:
        runner = self._rule.prepare()
        runner.begin_step(max(0, self.steps - 1))
        self._weights.apply(lambda weights: runner.call_peer_hook(hook, weights, *message, link=self._link))

    def _disconnect(self, rank: int) -> None:
        if self.status.state == State.ACTIVE and rank in self._link.known_ranks:
            self._rule.prepare().disconnect(rank)

    def _disconnect_all(self) -> None:
        for rank in sorted(self._link.known_ranks):
            self._disconnect(rank)

    # ---- joining and divergence

    def _maintain(self) -> None:
        self.queue.discover()
        self._weights.write_back()  # `discover` delivers the last messages of failed peers
        if self.status.state == State.JOINING:
            self._communicate()
            if self._has_received_weights:
                self.status.activate_with_local_weights()
            else:
                self._weight_request.ask_if_due()

    def _load_peer_weights(self, vector: torch.Tensor, steps: int, seconds: float) -> None:
        self.flat.load(vector)
        self._has_received_weights = True
        if not self.counter.process_steps:
            self.steps, self._time_at_start = steps, seconds

    def _has_valid_weights(self) -> bool:
        """Return whether the rule may see the weights. It would spread diverged weights to the peers."""
        if self.status.state != State.ACTIVE:
            return False
        if self._is_healthy is None:
            watch = self.guard.watch
            self._is_healthy = watch.is_within_limit(watch.measure(self.flat.vector[: self.flat.parameter_size]))
        return self._is_healthy

    def _recover_if_diverged(self) -> None:
        if self._is_healthy is False:
            self.check_weights()

    def _replace_weights(self) -> RecoveryResult:
        """Fetch a peer's weights. Messages are dropped meanwhile, so both ends then get `on_disconnect`."""
        if self.status.state == State.ACTIVE:
            self.status.join_again()
            self._weight_request, self._has_received_weights = WeightRequest(self.queue), False
        clock = self.job.clock
        deadline = clock.polling_time() + first_weights.WEIGHT_REQUEST_TIMEOUT_S
        self._maintain()
        while not self._has_received_weights and not first_weights.weights_are_lost(self.queue):
            if self._interrupted() or clock.polling_time() > deadline:
                return RecoveryResult.PENDING
            clock.idle(0.001)
            self._maintain()
        if self.flat.nonfinite() is None:
            self.status.activate_with_local_weights()
            self._disconnect_all()
            for peer in self.queue.peers:
                self._open_resets[peer] += 1
                self._send(peer, Kind.RESET)
        return RecoveryResult.DONE if self._has_received_weights else RecoveryResult.IMPOSSIBLE

    # ---- metrics and checkpoints

    def stats(self) -> dict[str, float | None]:
        return {
            "sent": self._link.sent,
            "received": self._link.received,
            "skipped": self._link.skipped,
            "sent_bytes": self.queue.sent_bytes,
            "merged_bytes": self.queue.received_bytes,
            "peers": len(self.queue.peers),
            **super().stats(),
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the global step, and the state of the rule and its link. Messages in flight are not included."""
        link = {
            "owner": [self.me.rank, self.job.workers],
            "time": self._link.time if self.status.started else self._time_at_start,
            "random": self._link.random.getstate(),
            "known_ranks": sorted(self._link.known_ranks),
        }
        return {"rule": self._rule.state_dict(), "link": link, **super().state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        check_state(self, state, "link")
        self.counter.loaded_job_step = state["job_step"]
        self._rule.load_state_dict(state["rule"])
        link = state["link"]
        self._time_at_start = link["time"]
        self._link.set_time(link["time"])
        if link["owner"] == [self.me.rank, self.job.workers]:
            self._link.random.setstate(link["random"])
            self._link.known_ranks.update(link["known_ranks"])

    # ---- shutdown

    def _leave(self, timeout_s: float) -> bool:
        return self._leave_and_share_final_model(self._average_final_weights, timeout_s)

    def _average_final_weights(self, timeout_s: float) -> bool:
        self._shutdown = Shutdown(self.queue, self.flat, self._communicate, timeout_s)
        holds_final_model = self._shutdown.run(self._interrupted)
        self._averaged_along_chain = self._shutdown.averaged_along_chain
        if not holds_final_model:
            self.status.become_gone()
        return holds_final_model
