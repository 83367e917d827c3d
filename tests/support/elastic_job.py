"""An elastic gossip job in a single process. Its emulated hosts join and leave, and each has its own job directory."""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch
from support.hosts import KEY, stand_still
from support.remote_objects import PATIENCE_S, until
from torch import nn
from torch.distributed import HashStore

import gosgd
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.methods.gosgd.exchange import GoSGD
from gosgd.gossip.runtime.job import Job


class _LaunchersDirectory(ShmDirectory):
    """A job directory that workers cannot release. They run in its owner's process, so they would drop its lock."""

    def release(self) -> None:
        pass


class ElasticJob:
    """A job whose workers the test advances step by step. Calls that wait for other workers run in threads.

    Attributes:
        workers: the workers that have neither left nor failed.
    """

    def __init__(self, founders: int, capacity: int, stack: contextlib.ExitStack, **options: Any) -> None:
        self._founders = founders
        self._capacity = capacity
        self._stack = stack
        self._method = options.pop("method", "gosgd")
        self._options = options
        self._pool = stack.enter_context(ThreadPoolExecutor(capacity))
        self._clean_ups: dict[GoSGD, contextlib.ExitStack] = {}
        self.store = HashStore()
        self.ended = threading.Event()
        self.directories: dict[str, ShmDirectory] = {}
        self.workers: list[GoSGD] = []

    def build(self, host: str, rank: int) -> GoSGD:
        """Return a worker that has not started yet, with different initial weights from all other workers."""
        if host not in self.directories:
            self.directories[host] = _LaunchersDirectory.create(self._capacity, self._founders)
            self._stack.callback(self.directories[host].remove)
        hosts = Hosts(self.store, KEY, "job", (), (rank,), elastic=True)
        job = Job(rank, self._founders, 0, self.directories[host], supervised=True, hosts=hosts)
        worker = gosgd.build(self._method, nn.Linear(15, 4), job=job, **self._options)
        self._clean_ups[worker] = self._stack.enter_context(contextlib.ExitStack())
        self._clean_ups[worker].callback(worker.abandon)
        return worker

    def begin(self, call: Callable[..., Any], *arguments: Any) -> Future:
        """Begin a call in another thread."""
        return self._pool.submit(call, *arguments)

    def wait(self, *calls: Future) -> list[Any]:
        """Wait for the calls and return their results. Meanwhile, let the workers process their messages."""

        def done() -> bool:
            self.answer()
            return all(call.done() for call in calls)

        until(done)
        return [call.result() for call in calls]

    def start(self, host: str, *ranks: int) -> list[GoSGD]:
        """Start workers on a host, and wait until they have weights and all workers know each other."""
        new = [self.build(host, rank) for rank in ranks]
        self.wait(*[self.begin(worker.start, 0, self.ended.is_set) for worker in new])
        self.workers += new
        members = {worker.me for worker in self.workers}

        def acquainted(worker: GoSGD) -> bool:
            active = [peer.member for peer in worker.queue.reachable() if peer.state() == State.ACTIVE]
            return members <= {worker.me, *active}

        until(lambda: self.answer() or all(map(acquainted, self.workers)))
        return new

    def answer(self) -> None:
        """Let all workers read their messages."""
        for worker in self.workers:
            worker.answer()

    def train(self, steps: int) -> None:
        """Let every worker take `steps` steps with random updates, and wait until all workers have counted them."""
        expected = max(worker.counter.total_steps() for worker in self.workers) + steps * len(self.workers)
        for _ in range(steps):
            for worker in self.workers:
                worker.flat.vector.add_(torch.randn_like(worker.flat.vector))
                worker.step()
        until(lambda: self.answer() or all(worker.counter.total_steps() >= expected for worker in self.workers))

    def leave(self, *workers: GoSGD) -> None:
        """Let workers leave the job gracefully, as they do after a preemption signal."""
        for worker in workers:
            self.workers.remove(worker)
        assert not any(self.wait(*[self.begin(worker.close, PATIENCE_S, False) for worker in workers]))
        for worker in workers:  # close their files, which would otherwise stay open in this process
            self._clean_ups.pop(worker).close()

    def lose(self, *workers: GoSGD) -> None:
        """End workers without notifying the other hosts, as if their host had crashed."""
        for worker in workers:
            stand_still(worker.transport)
            worker.transport._network._send_final_state = lambda: None
        for worker in workers:
            worker.transport._sharing = None
            if worker in self.workers:
                self.workers.remove(worker)
            worker.abandon()

    def finish(self, workers: Sequence[GoSGD] = ()) -> list[bool]:
        """Call `leave`, the first half of `close`, on the workers. Return for each whether it holds the consensus."""
        leaving = list(workers or self.workers)
        self.workers = [worker for worker in self.workers if worker not in leaving]
        return self.wait(*[self.begin(worker.departure.leave, PATIENCE_S) for worker in leaving])


@contextlib.contextmanager
def elastic_job(founders: int, capacity: int, **options: Any) -> Iterator[ElasticJob]:
    """Yield an `ElasticJob` without workers, and clean up all its workers and directories afterwards."""
    with contextlib.ExitStack() as stack:
        job = ElasticJob(founders, capacity, stack, **options)
        try:
            yield job
        finally:
            job.ended.set()
