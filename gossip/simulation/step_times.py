"""The simulated duration of each local step. It depends only on the seed, the rank and the number of the step."""

import math
from functools import lru_cache
from numbers import Real

import numpy as np
from numpy.typing import NDArray

from gosgd.configs.user_components import check_call, import_callable
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.utils.errors import ConfigError, UserError, describe

_NOISE_BLOCK_STEPS = 256
_RNG_STREAM_ID = int.from_bytes(b"jitter", "big")
"""Keeps the jitter independent of other random numbers that derive from the seed."""


@lru_cache(maxsize=1)
def _normal_noise(seed: int, block: int, workers: int, processes: int) -> NDArray[np.float64]:
    """Return step-time noise [workers, steps]: the maximum of one Gaussian per process, as the slowest one counts."""
    noise = np.random.default_rng([seed, _RNG_STREAM_ID, block]).standard_normal(
        (workers, processes, _NOISE_BLOCK_STEPS)
    )
    return np.asarray(noise.max(1))


class StepTimes:
    """Stateless, seeded step durations, so that all methods see the same stragglers and nothing needs checkpointing.

    Each of a worker's `processes` has independent jitter, and the slowest one determines the step time.

    Raises:
        UserError: `step_time` is a list of the wrong length, or a function that cannot be imported.
    """

    def __init__(self, options: SimulateConfig, workers: int, seed: int, processes: int = 1) -> None:
        self._step_time = step_time = options.step_time
        self._jitter_sigma = options.jitter
        self._workers = workers
        self._processes = processes
        self._seed = seed
        if isinstance(step_time, list) and len(step_time) != workers:
            raise UserError(
                f"simulate.step_time: got {len(step_time)} times, expected one for each of the {workers} workers;"
                " change the list or --workers"
            )
        if isinstance(step_time, str):
            self._step_time_fn = import_callable("simulate.step_time", step_time, "a function of (rank, step)")
            check_call("simulate.step_time", step_time, self._step_time_fn, 0, 0)

    def of(self, rank: int, step: int) -> float:
        """Return the duration in seconds of a worker's zero-based local step."""
        if isinstance(self._step_time, str):
            seconds = self._call_step_time_fn(rank, step)
        else:
            seconds = self._step_time[rank] if isinstance(self._step_time, list) else self._step_time
        if not self._jitter_sigma:
            return seconds
        block_index, index = divmod(step, _NOISE_BLOCK_STEPS)
        noise = _normal_noise(self._seed, block_index, self._workers, self._processes)[rank, index]
        return seconds * math.exp(self._jitter_sigma * noise - self._jitter_sigma**2 / 2)

    def for_all_ranks(self, step: int) -> NDArray[np.float64]:
        """Return the duration of this step on every rank, shape [workers]."""
        if isinstance(self._step_time, str):
            return np.array([self.of(rank, step) for rank in range(self._workers)])
        seconds = np.full(self._workers, self._step_time, np.float64)
        if self._jitter_sigma:
            block_index, index = divmod(step, _NOISE_BLOCK_STEPS)
            noise = _normal_noise(self._seed, block_index, self._workers, self._processes)[:, index]
            exponents = self._jitter_sigma * noise - self._jitter_sigma**2 / 2
            seconds *= np.fromiter(map(math.exp, exponents.tolist()), np.float64)  # np.exp may round unlike math.exp
        return seconds

    def _call_step_time_fn(self, rank: int, step: int) -> float:
        seconds = self._step_time_fn(rank, step)
        call = f"{self._step_time}({rank}, {step})"
        if not isinstance(seconds, Real) or not 0 < float(seconds) < math.inf:
            raise ConfigError(
                f"simulate.step_time: got {describe(seconds)} from {call}, expected a positive number of seconds"
            )
        # The function must be deterministic, because each synchronous worker computes the step times of all ranks.
        if (second_result := self._step_time_fn(rank, step)) != seconds:
            raise ConfigError(
                f"simulate.step_time: got {seconds} and then {second_result} from {call}, expected the same value; use"
                " simulate.jitter, or draw from numpy.random.default_rng([rank, step])"
            )
        return float(seconds)
