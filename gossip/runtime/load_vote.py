"""Finds out whether all synchronous workers have loaded weights since their last step.

A collective in every step would make them wait for each other. Instead each posts a number, which only a worker that
has loaded weights reads. If all have, none posts again before all have read, because a collective follows.
"""

import contextlib
import time
from datetime import timedelta

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.status import OwnStatus
from gosgd.gossip.runtime.job import COLLECTIVE_TIMEOUT_S, Job

_POLL_S = 0.005


class LoadVote:
    """Posts through shared memory on one host, and through the rendezvous store on several."""

    def __init__(self, job: Job, status: OwnStatus, view: JobView, timeout: timedelta | None) -> None:
        self._job, self._status, self._view = job, status, view
        self._timeout_s = timeout.total_seconds() if timeout else COLLECTIVE_TIMEOUT_S
        self._round = 0

    def is_unanimous(self, has_loaded: bool) -> bool:
        self._round += 1
        notice = 2 * self._round + has_loaded
        self._status.set_load_notice(notice)
        if self._job.hosts is not None:
            with contextlib.suppress(RuntimeError):  # training itself does not need the store
                self._job.hosts.put(f"load/{self._job.rank}", notice)
        return has_loaded and all(self._wait_for_notice(rank) == notice for rank in range(self._job.workers))

    def _wait_for_notice(self, rank: int) -> int:
        deadline = time.monotonic() + self._timeout_s
        while (notice := self._read(rank)) < 2 * self._round:
            if time.monotonic() > deadline:
                raise TimeoutError(f"worker {rank} has not reached this worker's step within {self._timeout_s:g} s")
            time.sleep(_POLL_S)
        return notice

    def _read(self, rank: int) -> int:
        if self._job.hosts is not None:
            return int(self._job.hosts.get(f"load/{rank}", self._timeout_s))
        worker = self._view.newest(rank)
        return 0 if worker is None else self._view.status(worker).load_notice
