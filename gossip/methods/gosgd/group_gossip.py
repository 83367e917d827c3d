"""A separate gossip exchange for tensors created or unfrozen during training; see added_tensor_groups.py."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from gosgd.gossip.communication.membership.member import JobPhase, State
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.cuda_ipc import get_cuda_ipc
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.methods.gosgd import receiving
from gosgd.gossip.methods.gosgd.vector_gossip import VectorGossip

_WAIT_FOR_ANNOUNCER_S = 5.0
"""If no peer can supply values for newly added tensors for this long, a worker continues with its local values."""


class GroupGossip(VectorGossip):
    """Gossip for tensors added during training. Workers join without blocking, and send only after receiving values.

    Args:
        leader: the exchange for the rest of the model, whose message rate this exchange copies.
        announced: whether this worker detected the tensors first, and therefore starts with all the push-sum weight.
    """

    watches_loads = False  # the script does not know this module, so the main exchange watches for it

    def __init__(self, *arguments: Any, leader: VectorGossip, announced: bool, **options: Any) -> None:
        self._main_exchange = leader
        self._created_group = announced
        super().__init__(*arguments, **options)
        self._runtime.guard.recovery.optimizers = leader._runtime.guard.recovery.optimizers
        self._interrupted = leader._interrupted
        self.transport.deadline = leader.transport.deadline
        self._push_policy.share_bandwidth_with(leader._push_policy)
        self._weights_last_seen = time.monotonic()

    def _open_transport(self) -> Transport:
        spec = self._message_spec(self.options.message_slots(self.flat.dimension))
        ipc = None if self.options.memory == "host" else get_cuda_ipc(self.flat.vector)
        return SharedMemory(self.job.directory, self.job.rank, spec, ipc=ipc)

    @property
    def _has_weights(self) -> bool:
        return self.status.state != State.JOINING

    @property
    def has_had_weights(self) -> bool:
        """Whether this worker has ever had valid values for these tensors, even if they have since diverged."""
        return self._has_weights or self._runtime.guard.recovery.pending

    def _settle_new_loads(self) -> None:
        self._main_exchange._settle_new_loads()

    def _warn_about_load(self, event: str) -> None:
        self._main_exchange._warn_about_load(event)

    def _initial_mass(self) -> int:
        return TOTAL_MASS if self._created_group else 0

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Start exchanging the added tensors, without waiting for other workers."""
        self.flat.synchronize()
        self.transport.reserve()
        self._weights_ready()
        if self._created_group:
            self.status.become_active()
            self.status.set_job_phase(JobPhase.BEGUN)
        else:
            self.status.become_joining()
        self.transport.appear()
        return False

    @property
    def lr_factor(self) -> float:
        return self._compensation.lr_factor

    def merge_before_update(self) -> None:
        if self._has_weights:
            self.flat.check()
            self._push_policy.merge_before_update()

    def step(self) -> None:
        """Exchange after a local step, or poll for the initial weights if they have not arrived."""
        self.steps = self._main_exchange.steps - 1
        if self.has_had_weights:
            self._push_policy.rho = self._main_exchange._push_policy.rho
            super().step()
        else:
            self.flat.check()
            self._poll_for_weights()

    def answer(self) -> None:
        if self._has_weights:
            super().answer()
        elif not self._runtime.guard.recovery.pending and not self._consensus.is_loaded:
            self._poll_for_weights()

    def _poll_for_weights(self) -> None:
        receiving.poll(self.queue, self.steps)
        now = time.monotonic()
        if self._has_weights or not first_weights.weights_are_lost(self.queue):
            self._weights_last_seen = now
        elif now - self._weights_last_seen > _WAIT_FOR_ANNOUNCER_S:
            self.status.activate_with_local_weights()

    @property
    def job_step(self) -> int:
        """The job's global step, counted from the start of training rather than from when these tensors were added."""
        return self._main_exchange.job_step

    def leave_after_main_exchange(self, last: bool, timeout_s: float) -> None:
        """Shut down so that the worker with the final model (`last`) also gets the average of the added tensors."""
        if last:
            self.queue.discover()
            self._answer_while(lambda: bool(self.queue.expected()), timeout_s)
        self.holds_consensus = self._hand_over_mass(timeout_s)
        self._left = True
