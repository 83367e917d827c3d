"""Worker processes that call an exchange method the way a training loop does, under the control of a test."""

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from support.remote_objects import Handle, answers, ask_all, in_new_process
from torch import nn

import gosgd
from gosgd.gossip.analysis.replay import Replay, read_traces
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server.server import Server
from gosgd.gossip.communication.queue.mass import MassLedger
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.methods import peer_exchange
from gosgd.gossip.methods.base import implementation


def make_model(kind: str) -> nn.Module:
    """Return a model that has the same initial weights in every process."""
    torch.manual_seed(7)
    if kind == "batch_norm":
        return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
    return nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 3))


def batch(rank: int, step: int, size: int = 8) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a worker's deterministic random batch for a step."""
    generator = torch.Generator().manual_seed(1000 * rank + step)
    return torch.randn(size, 6, generator=generator), torch.randint(3, (size,), generator=generator)


class Worker:
    """A worker with a small model, controlled by a test.

    Args:
        method: exchange method, configured by `options`.
        kind: kind of model, for `make_model`.
        model: a function that creates the model instead of `make_model`.
        spread: scale of the differences between the workers' initial weights.
        wrap: whether to wrap the model with `exchange.wrap`.
        trace: folder for a trace of every local update and exchange.
    """

    def __init__(
        self,
        method: str,
        rank: int,
        options: dict[str, Any],
        kind: str = "mlp",
        spread: float = 0.0,
        wrap: bool = True,
        trace: Path | None = None,
        model: Callable[[], nn.Module] | None = None,
    ) -> None:
        made = make_model(kind) if model is None else model()
        self.rank = rank
        torch.manual_seed(rank)
        with torch.no_grad():
            for parameter in made.parameters():
                parameter.add_(spread * torch.randn_like(parameter))
        self.exchange = gosgd.build(method, made, seed=3, **options)
        if trace is not None:
            self.exchange.tracer.begin(trace, updates=True)
        self.model = made
        self.wrapped = self.exchange.wrap(made) if wrap else made

    def start(self, steps: int = 0) -> bool:
        return self.exchange.start(steps)

    def resume(self, value: float, version: int) -> None:
        """Load a parameter-server state: a central variable filled with `value`, after `version` updates."""
        center = torch.full_like(self.exchange.flat.vector, value)
        self.exchange.load_state_dict({"center": center, "version": version})

    def perturb(self) -> None:
        """Add rank-dependent noise to the weights, so that they differ from those of the other workers."""
        torch.manual_seed(100 + self.rank)
        self.exchange.flat.vector.add_(torch.randn(self.exchange.flat.dimension).to(self.exchange.flat.vector))

    def fill_buffers(self, value: float) -> None:
        for buffer in self.model.buffers():
            buffer.fill_(value)

    def buffers(self) -> dict[str, list[float]]:
        return {name: buffer.flatten().tolist() for name, buffer in self.model.named_buffers()}

    def steps(self, count: int, lr: float, pause_s: float = 0.0) -> int:
        """Take `count` SGD steps on local data, each followed by `exchange.step()`. Return the step count."""
        optimizer = torch.optim.SGD(self.model.parameters(), lr)
        for _ in range(count):
            x, y = batch(self.rank, self.exchange.steps)
            optimizer.zero_grad()
            nn.functional.cross_entropy(self.wrapped(x), y).backward()
            optimizer.step()
            self.exchange.step()
            if pause_s:
                time.sleep(pause_s)
        return self.exchange.steps

    def drift(self, updates: np.ndarray, pause_s: float = 0.0) -> np.ndarray:
        """Add the updates [n, D] to the weights step by step; return the weights after each exchange [n, D]."""
        after = []
        for update in torch.from_numpy(updates):
            self.exchange.flat.vector.add_(update)
            self.exchange.step()
            after.append(self.vector())
            if pause_s:
                time.sleep(pause_s)
        return np.stack(after)

    def central(self) -> np.ndarray | None:
        center = self.exchange.central()
        return None if center is None else center.double().numpy()

    def still_steps(self, seconds: float) -> int:
        """Call `exchange.step()` for `seconds` without training, and return the step count."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.exchange.step()
            time.sleep(0.0005)
        return self.exchange.steps

    def vector(self) -> np.ndarray:
        return self.exchange.flat.vector.double().numpy()

    def mass(self) -> int:
        return self.exchange.mass

    def stats(self) -> dict[str, float | None]:
        return self.exchange.stats()

    def publish(self) -> None:
        self.exchange.snapshots.publish()

    def all_published(self) -> bool:
        return self.exchange.snapshots.all_published(0)

    def expects(self, rank: int) -> bool:
        """Return whether this worker believes that the worker on `rank` has not yet read a message from it."""
        return any(
            self.exchange.queue.has_unread(peer) for peer in self.exchange.queue.peers if peer.member.rank == rank
        )

    def change_rate(self, rho: float) -> None:
        self.exchange.rho = rho

    def answer_messages(self) -> None:
        """Merge received messages and pass their mass on, as a worker does during a long pause in training."""
        self.exchange.answer()

    def maintain(self) -> None:
        """Merge received messages without a step."""
        self.exchange.algorithm.poll(self.exchange.steps)

    def published(self) -> list[tuple[int, int, np.ndarray]]:
        """Return (rank, step, weights) of each worker's newest published snapshot."""
        workers = zip(*map(self.exchange.snapshots.published, range(self.exchange.transport.blocks)), strict=True)
        return [
            (blocks[0].member.rank, blocks[0].step, torch.cat([one.vector for one in blocks]).double().numpy())
            for blocks in workers
        ]

    def total_done(self) -> int:
        return self.exchange.counter.total_steps()

    def progress(self, total_steps: int) -> float:
        return self.exchange.progress(total_steps)

    def lowest(self) -> bool:
        return self.exchange.evaluates()

    def close(self, timeout_s: float = 60.0, stay: bool = True) -> bool:
        return self.exchange.close(timeout_s, stay)


class Impatient(Worker):
    """A worker that, if no worker has weights, waits only 1 s instead of 5 s for another one to restart training."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        peer_exchange._RESTART_TIMEOUT_S = 1.0
        super().__init__(*arguments, **options)


class CentralServer:
    """The parameter server, to be run in its own process as in a real job."""

    def __init__(self, directory: str, **options: Any) -> None:
        self.server = Server(ShmDirectory.open(directory), restarts=True, **options)
        self.thread = threading.Thread(target=self.server.run, daemon=True)
        self.thread.start()

    def ended(self) -> bool:
        """Return whether the server has ended."""
        return not self.thread.is_alive()


def make_worker(method: str, options: dict[str, Any], arguments: dict[str, Any], rank: int) -> Worker:
    """Create a `Worker`, or an instance of the class `arguments["worker"]` if that is given."""
    rest = {name: value for name, value in arguments.items() if name != "worker"}
    made: Worker = arguments.get("worker", Worker)(method, rank, options, **rest)
    return made


class Team:
    """All worker processes of a job.

    Args:
        method: exchange method.
        workers: number of initial workers.
        options: options of the method.
        absent: ranks that are not started yet.
        capacity: maximum number of ranks, if more workers can join.
        arguments: additional arguments for each `Worker`.
    """

    def __init__(
        self,
        method: str,
        workers: int,
        options: dict[str, Any],
        absent: Sequence[int] = (),
        capacity: int = 0,
        **arguments: Any,
    ) -> None:
        self.make = partial(make_worker, method, options, arguments)
        self.size = workers
        self.directory = ShmDirectory.create(capacity or workers, workers)
        self.handles: list[Handle] = []
        self.server: Handle | None = None
        exchange = gosgd.METHODS.get(method)
        method_options = {key: value for key, value in options.items() if key != "allow"}
        if implementation(exchange, exchange.Options.of(**method_options)).traits.servers:
            self.serve()
        self.workers = [self.run(rank) for rank in range(workers) if rank not in absent]
        answers(self.workers)

    def serve(self) -> None:
        """Start or restart the server process."""
        self.server = in_new_process(CentralServer, str(self.directory.path))
        self.server.answer()
        self.handles.append(self.server)

    def run(self, rank: int) -> Handle:
        """Start the process of one worker."""
        environment = {
            "GOSGD_JOB": str(self.directory.path),
            "RANK": str(rank),
            "LOCAL_RANK": str(rank),
            "WORLD_SIZE": str(self.size),
        }
        handle = in_new_process(self.make, rank, **environment)
        self.handles.append(handle)
        return handle

    def ask(self, name: str, *arguments: Any) -> list[Any]:
        """Call the same method on all workers concurrently, and return the results."""
        return ask_all(self.workers, name, *arguments)

    def vectors(self) -> np.ndarray:
        """Return the weights of all workers, with shape [workers, D]."""
        return np.stack(self.ask("vector"))

    def audit(self) -> MassLedger:
        """Return a ledger that accounts for all of the job's push-sum mass."""
        return audit(JobMembers(self.directory), self.size)

    def last(self, outcomes: Sequence[bool]) -> Handle:
        """Return the one worker whose `close` returned True, given the results of all workers."""
        assert sorted(outcomes) == [False] * (len(self.workers) - 1) + [True]
        return self.workers[outcomes.index(True)]

    def end(self) -> None:
        """End all processes."""
        for handle in self.handles:
            handle.end()
        self.directory.remove()


def replayed(folder: Path) -> Replay:
    """Replay the trace of a run as a product of mixing matrices."""
    replay = Replay(read_traces(folder))
    replay.run()
    return replay
