"""Simulated time for workers that are threads of one process.

One thread runs at a time, and time passes only while all of them sleep. So a job has the same timing on every machine,
whatever its load, and takes only as long as its computations.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TypeVar
from unittest import mock

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job

Result = TypeVar("Result")
_READING_S = 1e-7
"""Every reading of the clock advances it by this much, so that nothing is measured as taking no time."""


class _Clock:
    """Replacements of the functions of `time`. Threads that are not workers keep the real ones."""

    def __init__(self, workers: int) -> None:
        self._real_now = time.monotonic
        self._real_sleep = time.sleep
        self._now = time.monotonic()
        self._thread = threading.local()
        self._turns = [threading.Semaphore(0) for _ in range(workers)]
        self._order = itertools.count()
        self._sleeping = [(self._now, next(self._order), worker) for worker in range(workers)]

    def now(self) -> float:
        if not hasattr(self._thread, "worker"):
            return self._real_now()
        self._now += _READING_S
        return self._now

    def sleep(self, seconds: float) -> None:
        if not hasattr(self._thread, "worker"):
            self._real_sleep(seconds)
            return
        heapq.heappush(self._sleeping, (self._now + seconds, next(self._order), self._thread.worker))
        self.wake_next()
        self._turns[self._thread.worker].acquire()

    def wake_next(self) -> None:
        if self._sleeping:
            at, _, worker = heapq.heappop(self._sleeping)
            self._now = max(self._now, at)
            self._turns[worker].release()

    def run(self, worker: int, function: Callable[[], Result]) -> Result:
        self._thread.worker = worker
        self._turns[worker].acquire()
        try:
            return function()
        finally:
            self.wake_next()


def in_simulated_time(functions: Sequence[Callable[[], Result]]) -> list[Result]:
    """Run functions side by side and return their results. They must wait for each other only with `time.sleep`."""
    clock = _Clock(len(functions))
    replaced = mock.patch.multiple(time, monotonic=clock.now, perf_counter=clock.now, sleep=clock.sleep)
    with replaced, ThreadPoolExecutor(len(functions)) as threads:
        running = [threads.submit(partial(clock.run, *numbered)) for numbered in enumerate(functions)]
        clock.wake_next()
        return [one.result() for one in running]


def simulated_job(workers: int, train: Callable[[Job], Result], capacity: int | None = None) -> list[Result]:
    """Return the result of `train` for every rank, in simulated time. Ranks from `workers` on join the running job."""
    capacity = capacity or workers
    directory = ShmDirectory.create(capacity, workers)
    try:
        jobs = [Job(rank, workers, rank, directory, supervised=True) for rank in range(capacity)]
        return in_simulated_time([partial(train, job) for job in jobs])
    finally:
        directory.remove()
