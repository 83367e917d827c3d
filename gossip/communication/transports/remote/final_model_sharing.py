"""Gives one worker of every host the consensus model at the end of an elastic job.

The last worker of the job holds the consensus and offers it. The other workers stay after they have handed their mass
over, until a worker of their host has read it. If the last worker is lost before, the one with the most mass among
those that wait takes its place, so that the remaining hosts still end with one model.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import FinalModel, JobPhase, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.nixl import whole_pages

_log = logging.getLogger("gosgd")
_PAUSE_S = 0.005
_CLAIM = "final-model"
"""File in the job directory that the one worker of a host with the final model creates."""
_SERVING_S = 60.0
_SLOWEST_LINK = 1e5
"""A worker offers the model for `_SERVING_S`, and for the time that one copy takes at this many bytes per second."""


class FinalModelSharing:
    """The part of one worker in sharing the final model. Only its training thread calls the methods.

    Args:
        weights: the vector of this worker [D].
        interrupted: ends every wait when it returns True.
    """

    def __init__(self, transport: MultiHost, weights: Tensor, interrupted: Callable[[], bool]) -> None:
        self._transport = transport
        self._status = transport.status
        self._weights = weights
        self._interrupted = interrupted
        self._copy: Tensor | None = None
        self._arrived = threading.Event()

    def request(self) -> None:
        """Ask for the final model. Call this before leaving the queue."""
        self._status.set_final_model(FinalModel.WANTED)

    def share(self, is_last: bool, timeout_s: float) -> bool:
        """Offer or receive the final model, and return whether this worker has it for its host.

        Args:
            is_last: whether this worker has ended with the whole mass.
            timeout_s: time after which workers that make no progress are no longer waited for.
        """
        if is_last:
            return self._hold()
        self._status.become_gone()
        if self._status.final_model != FinalModel.WANTED:
            return False
        held = self._wait(timeout_s)
        if not held:
            self._status.set_final_model(FinalModel.NOT_WANTED)
        return held

    def _wait(self, timeout_s: float) -> bool:
        transport = self._transport
        progress = None
        deadline = 0.0
        while not self._interrupted() and not self._held_on_this_host():
            if self._arrived.is_set():
                assert self._copy is not None
                self._weights.copy_(self._copy)
                return self._hold()
            others = self._present()
            offered = any(status.final_model == FinalModel.HELD for status in others.values())
            waiting = {member: status for member, status in others.items() if status.final_model == FinalModel.WANTED}
            busy = [(one.state, one.process_steps, one.held_mass) for one in others.values() if not one.gone]
            if (busy, offered) != progress:
                progress = busy, offered
                deadline = time.monotonic() + 2 * timeout_s  # the last worker may itself wait for `timeout_s`
            overdue = time.monotonic() > deadline
            if offered:
                lower = [one for one in waiting if one < transport.me and transport.same_host(one, transport.me)]
                if overdue or not lower:
                    self._fetch()
            elif overdue or (not busy and self._comes_before(waiting)):
                _log.warning(
                    "worker %d: this worker's own weights become the final model, because the worker that was to"
                    " produce the final model has failed",
                    transport.me.rank,
                )
                return self._hold(own=True)
            time.sleep(_PAUSE_S)
        return False

    def _present(self) -> dict[WorkerId, WorkerStatus]:
        """Return the other workers that are neither dead nor out of reach for long."""
        transport = self._transport
        others = [member for member in transport.members() if member != transport.me]
        return {member: transport.status_of(member) for member in others if transport.is_present(member)}

    def _held_on_this_host(self) -> bool:
        directory = self._transport.directory.path
        return (directory / _CLAIM).exists() or not directory.exists()

    def _comes_before(self, waiting: dict[WorkerId, WorkerStatus]) -> bool:
        own = -self._status.held_mass, self._transport.me
        return all(own < (-status.held_mass, member) for member, status in waiting.items())

    def _fetch(self) -> None:
        if self._copy is None:
            self._copy = whole_pages(len(self._weights), dtype=self._weights.dtype)
            self._transport.fetch_vector(self._copy, self._arrived.set, final=True)

    def _hold(self, own: bool = False) -> bool:
        """Offer the weights to the hosts that wait, and return whether no other worker here has done so before."""
        if self._wanted_elsewhere():
            if own or self._copy is None:  # a read that has not ended may still write to an earlier copy
                self._copy = whole_pages(len(self._weights), dtype=self._weights.dtype).copy_(self._weights)
            self._transport.offer_vector(self._copy, final=True)
        self._status.set_job_phase(JobPhase.OVER)
        self._status.set_final_model(FinalModel.HELD)
        return self._transport.directory.claim(_CLAIM)

    def _wanted_elsewhere(self) -> bool:
        transport = self._transport
        return any(
            status.final_model == FinalModel.WANTED and not transport.same_host(member, transport.me)
            for member, status in self._present().items()
        )

    def serve(self) -> None:
        """Wait until no other host needs this worker's copy of the final model."""
        if self._status.final_model != FinalModel.HELD:
            return
        deadline = time.monotonic() + _SERVING_S + self._weights.nbytes / _SLOWEST_LINK
        while self._wanted_elsewhere() and not self._interrupted() and time.monotonic() < deadline:
            time.sleep(_PAUSE_S)
