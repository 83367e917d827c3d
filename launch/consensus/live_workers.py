"""Consensus error of live worker processes with random gradients: `gosgd consensus --real`.

All workers make each step at the same time, as with the clock `round` of the simulation. Within a step, only the method
itself can wait.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gosgd import gossip
from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.consensus.cases import Case
from gosgd.launch.consensus.curve import Curve
from gosgd.launch.tools.worker_pool import WorkerPool, sigterm_raises
from gosgd.utils.errors import UserError

_MOST_WORKERS = 64


class RandomModel(nn.Module):
    """A model with D weights whose gradient is the input."""

    def __init__(self, dimension: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(dimension))

    def forward(self, update: Tensor) -> Tensor:
        """w . update [D]."""
        return (self.weight * update).sum()


class LiveWorker:
    """A worker process that runs one case after another."""

    def __init__(self, rank: int, settings: ConsensusSimConfig) -> None:
        self._rank, self._settings = rank, settings

    def build(self, case: Case, directory: ShmDirectory) -> None:
        """Start a method with all weights 0."""
        settings = self._settings
        job = Job(self._rank, settings.workers, self._rank, directory, supervised=True)
        options = case.config.model_dump(exclude={"method"}, exclude_none=True) | (case.config.model_extra or {})
        self._model = RandomModel(settings.dimension)
        assert case.live is not None
        self._exchange: gossip.Exchange = gossip.build(case.live, self._model, job=job, seed=settings.seed, **options)
        self._wrapped = self._exchange.wrap(self._model)
        self._generator = np.random.default_rng([settings.seed, self._rank])
        self._optimizer: torch.optim.SGD | None = None
        if case.code:  # which may change the gradient in a hook of the optimizer
            self._optimizer = torch.optim.SGD(self._model.parameters(), lr=1.0)
            self._exchange.overlap(self._optimizer)
        self._exchange.start()

    def step(self, number: int) -> tuple[bytes, float]:
        """Make a random update and exchange, unless the slow worker rests; returns the weights and the mass."""
        if self._rank or number % self._settings.slow == 0:
            self._update()
        exchange = self._exchange
        mass = exchange.mass if exchange.kind.has_mass else 1 / exchange.lr_factor  # the latter is that of push-sum
        return bytes(self._model.weight.detach().numpy()), mass

    def _update(self) -> None:
        noise = self._generator.standard_normal(self._settings.dimension, dtype=np.float32)
        noise *= math.sqrt(self._settings.variance)
        self._model.zero_grad()
        self._wrapped(torch.from_numpy(noise)).backward()
        gradient = self._model.weight.grad
        assert gradient is not None
        if self._optimizer is None:
            self._model.weight.detach().add_(gradient, alpha=self._exchange.lr_factor)
        else:
            self._optimizer.step()
        self._exchange.step()

    def close(self) -> float | None:
        """Leave the job; returns the number of messages sent until then, if the method counts them."""
        stats = self._exchange.stats()
        sent = stats.get("sent")
        if self._optimizer is not None and (sent_bytes := stats.get("sent_bytes")) is not None:
            # GoSGD also sends the padding of its flat vector.
            whole = self._exchange.flat.vector if self._exchange.kind.has_mass else self._model.weight
            sent = sent_bytes / whole.nbytes  # a compressed message counts as a part of a vector
        self._exchange.close()
        return sent


def check(cases: Sequence[Case], settings: ConsensusSimConfig, reason: str = "--real") -> None:
    """Check that live processes support the methods, the clock and the number of workers.

    Args:
        reason: why live workers are needed, for the message.

    Raises:
        UserError: they do not.
    """
    for case in cases:
        if case.live is None:
            raise UserError(
                f"{reason}: --methods {case.method} can only be simulated; choose methods that real worker processes"
                " can run"
            )
    if settings.clock != "round":
        raise UserError(
            f"{reason}: got --clock {settings.clock}, expected round, because real worker processes all step at the"
            " same time; pass --clock round"
        )
    if settings.workers > _MOST_WORKERS:
        raise UserError(
            f"{reason}: got {settings.workers} workers, expected at most {_MOST_WORKERS}, because each worker is a"
            " separate process; lower --workers"
        )


def measure(cases: Sequence[Case], settings: ConsensusSimConfig) -> list[Curve]:
    """One live run of each case, with the consensus error after every step."""
    with sigterm_raises(), WorkerPool(settings.workers, LiveWorker, settings) as pool:
        return [_measure(pool, case, settings) for case in cases]


def _measure(pool: WorkerPool, case: Case, settings: ConsensusSimConfig) -> Curve:
    directory = ShmDirectory.create(settings.workers, settings.workers)
    try:
        case.method_traits().serve_in_this_process(directory)
        pool.call("build", case, directory)
        made = [_error_and_workers(pool.call("step", step)) for step in range(settings.steps)]
        sent = pool.call("close")
    finally:
        directory.remove()
    steps: NDArray[np.int64] = np.arange(1, settings.steps + 1)
    errors, effective = np.array(made).T
    late = slice(settings.steps // 2, None)
    local_steps = settings.steps * (settings.workers - 1) + math.ceil(settings.steps / settings.slow)
    messages = None if None in sent else sum(sent) / local_steps
    return Curve(case, steps, errors, None, None, errors[late].mean(), None, messages, effective[late].mean())


def _error_and_workers(found: list[tuple[bytes, float]]) -> tuple[float, float]:
    """The consensus error, and the effective number of workers; methods without mass weigh all alike."""
    w = np.stack([np.frombuffer(weights, np.float32) for weights, _ in found]).astype(np.float64)
    masses = np.array([mass for _, mass in found], np.float64)
    effective = masses.sum() ** 2 / (masses**2).sum() if masses.any() else len(found)
    return float(((w - w.mean(0)) ** 2).sum()), float(effective)
