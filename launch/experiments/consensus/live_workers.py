"""Measures the consensus error of real worker processes with random gradients (`gosgd consensus --real`).

Every worker finishes a step before any worker starts the next, so that the results are comparable with the simulator's.
"""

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
from gosgd.launch.experiments.consensus.cases import Case
from gosgd.launch.experiments.consensus.curve import Curve
from gosgd.launch.worker_pool import WorkerPool, exit_on_sigterm
from gosgd.utils.errors import UserError
from gosgd.utils.progress_bars import progress_bar

_MAX_WORKERS = 64


class RandomModel(nn.Module):
    """A linear model whose gradient equals its input, so that random inputs give random updates."""

    def __init__(self, dimension: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(dimension))

    def forward(self, update: Tensor) -> Tensor:
        return (self.weight * update).sum()


class LiveWorker:
    """Runs in a worker process, applying random weight updates and communicating with the method under test."""

    def __init__(self, rank: int, settings: ConsensusSimConfig) -> None:
        self._rank, self._settings = rank, settings

    def build(self, case: Case, directory: ShmDirectory) -> None:
        """Create a zero-initialized model, and start the communication method that `case` describes."""
        settings = self._settings
        job = Job(self._rank, settings.workers, self._rank, directory, supervised=True)
        job.checks.allow(["separate_models"])  # a disconnected graph is a fair object of study
        options = case.config.model_dump(exclude={"method"}, exclude_none=True) | (case.config.model_extra or {})
        self._model = RandomModel(settings.dimension)
        assert case.live is not None
        self._exchange: gossip.Exchange = gossip.build(case.live, self._model, job=job, seed=settings.seed, **options)
        self._wrapped_model = self._exchange.wrap(self._model)
        self._rng = np.random.default_rng([settings.seed, self._rank])
        self._optimizer: torch.optim.SGD | None = None
        if case.custom_code:  # a user-defined method may rely on optimizer hooks, so use a real optimizer
            self._optimizer = torch.optim.SGD(self._model.parameters(), lr=1.0)
            self._exchange.overlap(self._optimizer)
        self._exchange.start()

    def step(self, number: int) -> tuple[bytes, float]:
        """Apply a random update, and return the model's parameters and this worker's push-sum weight."""
        if self._rank or number % self._settings.slow == 0:  # rank 0 emulates a straggler by skipping steps
            self._take_random_step()
        exchange = self._exchange
        mass = exchange.mass if exchange.traits.has_mass else 1 / exchange.lr_factor  # lr_factor is 1 / push-sum weight
        return bytes(self._model.weight.detach().numpy()), mass

    def _take_random_step(self) -> None:
        noise = self._rng.standard_normal(self._settings.dimension, dtype=np.float32)
        noise *= math.sqrt(self._settings.variance)
        self._model.zero_grad()
        self._wrapped_model(torch.from_numpy(noise)).backward()
        gradient = self._model.weight.grad
        assert gradient is not None
        if self._optimizer is None:
            self._model.weight.detach().add_(gradient, alpha=self._exchange.lr_factor)
        else:
            self._optimizer.step()
        self._exchange.step()

    def close(self) -> float | None:
        """Close the exchange and return the number of messages sent, or None if the method does not count them."""
        stats = self._exchange.stats()
        messages_sent = stats.get("sent")
        if self._optimizer is not None and (sent_bytes := stats.get("sent_bytes")) is not None:
            # GoSGD sends the flat parameter buffer including its padding, so use that size as one model copy.
            full_vector = self._exchange.flat.vector if self._exchange.traits.has_mass else self._model.weight
            messages_sent = sent_bytes / full_vector.nbytes  # a compressed message counts as a fraction of a model copy
        self._exchange.close()
        return messages_sent


def check_supported(cases: Sequence[Case], settings: ConsensusSimConfig, reason: str = "--real") -> None:
    """Raise a `UserError` if the requested experiment can only be simulated, not run on real worker processes.

    Args:
        reason: why real workers are needed; used as the prefix of the error message.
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
    if settings.workers > _MAX_WORKERS:
        raise UserError(
            f"{reason}: got {settings.workers} workers, expected at most {_MAX_WORKERS}, because each worker is a"
            " separate process; lower --workers"
        )


def measure(cases: Sequence[Case], settings: ConsensusSimConfig) -> list[Curve]:
    """Run each method once on real worker processes, recording the consensus error after every step."""
    with exit_on_sigterm(), WorkerPool(settings.workers, LiveWorker, settings) as pool:
        return [_measure(pool, case, settings) for case in cases]


def _measure(pool: WorkerPool, case: Case, settings: ConsensusSimConfig) -> Curve:
    shm_dir = ShmDirectory.create(settings.workers, settings.workers)
    try:
        case.method_traits().serve_in_this_process(shm_dir)
        pool.call("build", case, shm_dir)
        measurements = []
        with progress_bar(f"running {case.method}", settings.steps, " steps") as bar:
            for step in range(settings.steps):
                measurements.append(_error_and_effective_workers(pool.call("step", step)))
                bar.update()
        messages_sent = pool.call("close")
    finally:
        shm_dir.remove()
    steps: NDArray[np.int64] = np.arange(1, settings.steps + 1)
    errors, effective_workers = np.array(measurements).T
    second_half = slice(settings.steps // 2, None)
    local_steps = settings.steps * (settings.workers - 1) + math.ceil(settings.steps / settings.slow)
    messages_per_step = None if None in messages_sent else sum(messages_sent) / local_steps
    return Curve(
        case,
        steps,
        errors,
        None,
        None,
        errors[second_half].mean(),
        None,
        messages_per_step,
        effective_workers[second_half].mean(),
    )


def _error_and_effective_workers(worker_states: list[tuple[bytes, float]]) -> tuple[float, float]:
    """Return the workers' summed squared distance from their mean, and 1 / sum(normalized push-sum weight^2)."""
    all_weights = np.stack([np.frombuffer(weights, np.float32) for weights, _ in worker_states]).astype(np.float64)
    masses = np.array([mass for _, mass in worker_states], np.float64)
    effective_workers = masses.sum() ** 2 / (masses**2).sum() if masses.any() else len(worker_states)
    return float(((all_weights - all_weights.mean(0)) ** 2).sum()), float(effective_workers)
