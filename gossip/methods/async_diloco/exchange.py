"""Asynchronous DiLoCo: workers send their updates to all others in about one bit per weight, and wait for nobody.

All workers have the same *base*, which is the sum of all packets. A worker's weights are the base plus its progress
since its last packet. gossip/methods/async_diloco has the arithmetic and the protocol.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from gosgd.gossip.communication.membership.member import State, StopReason
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.channels import Channels, seconds_per_byte
from gosgd.gossip.communication.queue.first_weights import PATIENCE_S
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.remote.host_joining import HostJoining
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.methods.async_diloco.base_weights import BaseWeights
from gosgd.gossip.methods.async_diloco.leaving import Leaving
from gosgd.gossip.methods.async_diloco.options import RECEIVE_BUFFERS, SLOTS, AsyncDiLoCoConfig, slot_bytes
from gosgd.gossip.methods.async_diloco.outer_step import matrices_of
from gosgd.gossip.methods.async_diloco.packets import Header
from gosgd.gossip.methods.async_diloco.period import BlockSchedule, Period
from gosgd.gossip.methods.async_diloco.shared_base import SharedBase
from gosgd.gossip.methods.async_diloco.sign_compression import ROTATIONS
from gosgd.gossip.methods.base import METHODS, log
from gosgd.gossip.methods.peer_exchange import PeerExchange, pause_after
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.utils.errors import UserError

_FINGERPRINT = 0xD110C1
"""Changes the fingerprint of the model, so that workers of other methods or with other packets are refused."""


@METHODS.register(AsyncDiLoCoConfig)
class AsyncDiLoCo(PeerExchange):
    """Asynchronous DiLoCo: workers broadcast compressed updates with error feedback, and block only to catch up."""

    Options = AsyncDiLoCoConfig
    options: AsyncDiLoCoConfig
    queue: Channels
    resumes_own_weights = False

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        flat = self.flat
        weights = BaseWeights(flat.vector, flat.parameter_size, matrices_of(flat))
        self._base = SharedBase(flat, weights, self.transport, self._runtime.guard.watch.approves)
        self.delivery = self._base.delivery
        self.queue = self.delivery.channels
        sizes = [block.packet_bytes(1, weights.vector.dtype) for block in weights.blocks]
        self._period = Period(self.options.period, self.options.bits, self.delivery, sizes)
        self._schedule = BlockSchedule(sizes, self.me.rank, self.job.workers)
        self._rotations = random.Random(repr((self.seed, *self.me)))
        self._workers = [1] * len(weights.blocks)  # the most that the job has had since the last packet of each block
        self._had_base = False
        if isinstance(self.transport, MultiHost):
            self.queue.joining = HostJoining(self.transport, names_sponsor=False)
            self.transport.reads_remote_publications = self.options.evaluates_other_hosts
            self.publish_regularly(False)  # the consensus is the base

    def _open_transport(self) -> Transport:
        job = self.job
        spec = self._vector_spec(SLOTS)
        fingerprint = spec.fingerprint ^ _FINGERPRINT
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
        """The current number of local steps between two outer updates of the same block."""
        return self._period.steps

    def watch(self, optimizer: Optimizer) -> None:
        """Take note of an optimizer; see `Exchange.watch`. With any kind of Muon, `auto` is the plain rule."""
        super().watch(optimizer)
        # Its updates are orthogonal already, so the orthogonal rule would cost time and gain little.
        if any("muon" in kind.__name__.lower() for kind in type(optimizer).__mro__):
            self.options = self.options.preferring_plain_rule()

    def record(self, folder: Path, updates: bool, job_step: Callable[[], int] | None = None) -> None:
        """Refuse a trace."""
        raise UserError("async_diloco cannot record a trace, because compressed updates cannot be replayed")

    # ---- start

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job; see `PeerExchange.start`. Founders that resume all take the weights of the first one."""
        received = super().start(steps, interrupted)
        self._workers = [self._count_workers()] * len(self._workers)
        return received

    def _begin_with_own_weights(self) -> None:
        self._base.begin()
        self._had_base = True

    # ---- steps

    def step(self) -> None:
        """Add the packets that have arrived, and send those of the blocks that are due."""
        self.count_step()
        self._base.backend.wait_for_last_step()  # otherwise packets would queue behind the kernels of many steps
        self._period.after_step(time.monotonic(), self.options.shortest_period)
        present = self._count_workers()
        self._workers = [max(workers, present) for workers in self._workers]
        if self.delivery.complete and not self._period.pauses:
            for block in self._schedule.after_step(self.period):
                self._send(block, self._period.bits)
                self._workers[block] = present
        self._maintain()
        if not self.delivery.complete:
            self._wait_for_base()
        self._base.backend.end_step()

    def _count_workers(self) -> int:
        """Return the number of workers whose updates are averaged. Those that have made all their steps still count."""
        statuses = [peer.status for peer in self.queue.expected() if peer.valid]
        return 1 + sum(
            status.state in (State.ACTIVE, State.LEAVING) and status.finish != StopReason.WITHDRAWN
            for status in statuses
        )

    def _send(self, block: int, planes: int, final: bool = False) -> None:
        workers = self._workers[block]
        if workers == 1 and not self.queue.peers:
            self._base.keep_progress(block)
            return
        header = Header(1 / workers, planes, final, self._rotations.randrange(ROTATIONS))
        self._base.send(block, header, self.options.rule(self.period, workers))

    def _maintain(self) -> None:
        now = time.monotonic()
        self.queue.discover()
        self.queue.check_members(now)
        self._base.exchange(now)
        state = self.status.state
        if state == State.ACTIVE and not self.delivery.complete:
            log.warning(
                "worker %d: missed updates that are no longer buffered; fetching the current global weights from a"
                " peer",
                self.me.rank,
            )
            self.status.join_again()
        elif state == State.JOINING and self.delivery.complete:
            self._take_over()
        elif state == State.JOINING and self._had_base and self._must_begin_again():
            self._base.reset_weights()
            self._base.begin()
            self.status.begin_again()

    def _take_over(self) -> None:
        """Become active with the base that has arrived."""
        if not self._had_base:
            self.steps = max((peer.status.step for peer in self.queue.peers), default=self.steps)
        self._had_base = True
        self._base.reset_weights()  # steps while blocks were missing were computed with a mixture of two models
        self.status.begin_again()

    def _must_begin_again(self) -> bool:
        """Return whether all workers wait for a base, and this is the first of those that have had one."""
        others = [peer for peer in self.queue.expected() if peer.status.process_steps]
        return first_weights.weights_are_lost(self.queue) and all(self.me < peer.member for peer in others)

    def _wait_for_base(self) -> None:
        """Wait while the base arrives. If nothing does, the peers may be waiting for this worker in their script."""
        received = -1
        start_time = deadline = time.monotonic()
        while not self.delivery.complete and not self._interrupted():
            if received != self.queue.received_bytes:
                received = self.queue.received_bytes
                deadline = time.monotonic() + PATIENCE_S
            elif time.monotonic() > deadline:
                break
            time.sleep(pause_after(time.monotonic() - start_time))
            self._maintain()
        self.flat.reshard()

    def answer(self) -> None:
        """Add and pass on packets in a pause, so that the others need not keep them for this worker."""
        if not self._consensus.in_model and self._trains():
            self.flat.synchronize()
            self._maintain()
            self._consensus.publish_if_due()

    # ---- divergence

    def check_weights(self) -> bool:
        """Make sure that the weights have not diverged, and are not being replaced; see `Exchange.check_weights`."""
        return super().check_weights() and self.status.state != State.JOINING

    def _replace_weights(self) -> RecoveryResult:
        """Continue from the base, which no packet of diverged weights has reached."""
        if not self.queue.peers:  # alone, the base follows the weights unchecked
            return RecoveryResult.IMPOSSIBLE
        self._base.finish()
        self._base.reset_weights()
        self.flat.reshard()
        return RecoveryResult.DONE

    # ---- consensus, metrics and checkpoints

    def central(self) -> Tensor | None:
        """Return a copy of the base in a job on several hosts, where it is the consensus, and None on one host."""
        if self.job.hosts is None or not self.delivery.complete:
            return None
        return self.base.to("cpu", self.flat.vector.dtype, copy=True)

    def all_published(self, job_step: int) -> bool:
        """Return whether the workers of this host that train have published since this global step."""
        if self.job.hosts is None:
            return super().all_published(job_step)
        return self.view.all_published(job_step, on_host_of=self.me)

    def stats(self) -> dict[str, float | None]:
        """Return counts since the start, the period and the bits."""
        return {
            "sent": self.delivery.packets_sent,
            "received": self.delivery.packets_received,
            "sent_bytes": self.queue.sent_bytes,
            "merged_bytes": self.queue.received_bytes,
            "kept_bytes": sum(log.kept_bytes for log in self.delivery.logs),
            "bases_received": self.delivery.bases_received,
            "peers": len(self.queue.peers),
            "period": self.period,
            "bits": self._period.bits,
            **super().stats(),
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the progress of the job, and which rule its outer step has."""
        return {**super().state_dict(), **self.options.decisions()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`. Call it before `start`."""
        self._check_state(state, "job_step")
        self._loaded_job_step = state["job_step"]
        self.options = self.options.resumed(state)

    # ---- end

    def _gets_weights_while_it_stays(self) -> bool:
        """A worker that has given up its base still needs the final model, and others may lack its packets."""
        return self.status.state == State.JOINING and self._had_base

    def _stay(self, timeout_s: float) -> None:
        self._send_last_packets(final=True)
        super()._stay(timeout_s)

    def _send_last_packets(self, final: bool) -> None:
        if self.delivery.closed:
            return
        if self.delivery.complete:
            # No later packet corrects the last one. So it has two bits, unless all would wait for a link to carry them.
            planes = self._period.bits if seconds_per_byte(self.queue.peers) else 2
            for block in self._base.blocks:
                self._send(block, planes, final)
        self._base.finish()
        self.delivery.close()

    def _leave(self, timeout_s: float) -> bool:
        """Deliver the last packets, take the weights of the base, and return whether this worker reports them."""
        self._send_last_packets(final=False)
        leaving = Leaving(self.delivery, self.job, self._maintain, timeout_s)
        shard = self.job.shard
        if shard is None or shard.index == 0:
            holds = leaving.run()
            if shard is not None:
                shard.from_first(holds, self.flat.vector.device)[1].wait()
        else:  # the processes of a sharded worker must all hold their parts of the consensus, or none of them
            self.status.become_leaving()
            flag, decision = shard.from_first(False, self.flat.vector.device)
            self._answer_while(lambda: not decision.is_completed(), float("inf"))
            holds = leaving.run(decided=bool(flag))
        self._base.reset_weights()
        return holds
