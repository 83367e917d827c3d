"""Gossip for a group of added tensors, beside the exchange of the vector; see added_tensor_groups.py."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from gosgd.gossip.communication.membership.member import JobPhase, State
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.mass import TOTAL
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.cuda_ipc import ipc_of
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.methods.gosgd import receiving
from gosgd.gossip.methods.gosgd.vector_gossip import VectorGossip

_WAIT_FOR_ANNOUNCER_S = 5.0
"""Time for which no worker may have the weights of a group before this one continues with its own."""


class GroupGossip(VectorGossip):
    """Gossip that workers enter at any step, without waiting. Until a worker has received weights, it sends none.

    Args:
        leader: the exchange of the vector, whose rate this one follows.
        announced: whether this worker has announced the group. It then has all mass.
    """

    def __init__(self, *arguments: Any, leader: VectorGossip, announced: bool, **options: Any) -> None:
        self._leader = leader
        self._announced = announced
        super().__init__(*arguments, **options)
        self._runtime.guard.recovery.optimizers = leader._runtime.guard.recovery.optimizers
        self._interrupted = leader._interrupted
        self._others_had_weights = time.monotonic()

    def _open_transport(self) -> Transport:
        spec = self._message_spec(self.options.message_slots(self.flat.dimension))
        ipc = None if self.options.memory == "host" else ipc_of(self.flat.vector)
        return SharedMemory(self.job.directory, self.job.rank, spec, ipc=ipc)

    @property
    def _has_weights(self) -> bool:
        return self.status.state != State.JOINING

    @property
    def has_had_weights(self) -> bool:
        """Whether this worker has received the weights of the group. It may be replacing them after a divergence."""
        return self._has_weights or self._runtime.guard.recovery.pending

    def _initial_mass(self) -> int:
        return TOTAL if self._announced else 0

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Appear in the job of the group."""
        self.flat.synchronize()
        self.transport.reserve()
        self._weights_ready()
        if self._announced:
            self.status.become_active()
            self.status.set_job_phase(JobPhase.BEGUN)
        else:
            self.status.become_joining()
        self.transport.appear()
        return False

    def step(self) -> None:
        """Exchange after a local step, or look for the first weights."""
        self.steps = self._leader.steps - 1
        if self.has_had_weights:
            self._pushes.rho = self._leader._pushes.rho
            super().step()
        else:
            self.flat.check()
            self._look_for_weights()

    def answer(self) -> None:
        """Answer messages, or look for the first weights."""
        if self._has_weights:
            super().answer()
        elif not self._runtime.guard.recovery.pending and not self._consensus.in_model:
            self._look_for_weights()

    def _look_for_weights(self) -> None:
        receiving.poll(self.queue, self.steps)
        now = time.monotonic()
        if self._has_weights or not first_weights.weights_are_lost(self.queue):
            self._others_had_weights = now
        elif now - self._others_had_weights > _WAIT_FOR_ANNOUNCER_S:
            self.status.begin_again()

    @property
    def job_step(self) -> int:
        """Position of the whole job, which began before this group."""
        return self._leader.job_step

    def leave_after_leader(self, last: bool, timeout_s: float) -> None:
        """Leave after the exchange of the vector, so that its last worker gets the consensus of this group too."""
        if last:
            self.queue.discover()
            self._answer_while(lambda: bool(self.queue.expected()), timeout_s)
        self.holds_consensus = self._leave_queue(timeout_s)
        self._left = True
