"""Consensus error of GoSGD and PerSyn under several readings of the thesis (sections 2.4 and 2.5.1).

This shares no code with gosgd's simulator, so it also checks it. Instead of drawing weights, it propagates their
covariance between workers, [M, M]: a local step adds 1 to a diagonal entry, and an exchange K turns C into K C Kᵀ.
"""

import math
import random
from typing import Literal

import numpy as np
import numpy.typing as npt

from benchmarks.common.consensus_figure import RATES, WORKERS
from benchmarks.papers.recipe import Task
from gosgd.configs.schema_base import Config


class Reading(Config):
    """An interpretation of the experiment. The defaults are algorithms 3 and 4.

    Attributes:
        random_clock: a round wakes M workers drawn with replacement, instead of each worker once.
        mixing: weight of a message: from the sender's mass `after_halving` or `before_halving`, or a constant `half`.
            With `symmetric`, both workers take their mean.
        before_exchange: measure the error between the local steps and the exchanges.
        rate_factor: factor on GoSGD's rho.
        squared: whether the error sums squared distances, or distances.
    """

    random_clock: bool = False
    mixing: Literal["after_halving", "before_halving", "half", "symmetric"] = "after_halving"
    before_exchange: bool = False
    rate_factor: float = 1
    squared: bool = True


def consensus_ratio(task: Task) -> dict[str, float]:
    """GoSGD's mean consensus error divided by PerSyn's, at each exchange rate."""
    reading, steps = Reading(**task.settings["reading"]), task.settings["steps"]
    return {
        f"\N{GREEK SMALL LETTER RHO} = {rho:g}": gossip_error(reading, rho, steps, task.seed)
        / persyn_error(reading, rho, steps)
        for rho in RATES
    }


def persyn_error(reading: Reading, rho: float, steps: int) -> float:
    """Mean consensus error of PerSyn per dimension."""
    since_averaging = 0
    measured = []
    for step in range(steps):
        before = since_averaging + 1
        since_averaging = 0 if math.floor((step + 1) * rho) > math.floor(step * rho) else before
        measured.append(before if reading.before_exchange else since_averaging)
    return _mean_error(np.multiply.outer(measured, np.eye(WORKERS)), reading)


def gossip_error(reading: Reading, rho: float, steps: int, seed: int) -> float:
    """Mean consensus error of GoSGD per dimension, without the first tenth of the steps."""
    generator = random.Random(seed)
    workers = range(WORKERS)
    covariance, identity = np.zeros((WORKERS, WORKERS)), np.eye(WORKERS)
    masses = [1 / WORKERS] * WORKERS
    measured = np.empty((steps, WORKERS, WORKERS))
    for step in range(steps):
        if reading.random_clock:
            awake = generator.choices(workers, k=WORKERS)
        else:
            awake = generator.sample(workers, WORKERS)
            covariance += identity
        before = covariance.copy()
        for sender in awake:
            if reading.random_clock:
                covariance[sender, sender] += 1
            if generator.random() < rho * reading.rate_factor:
                receiver = (sender + generator.randrange(1, WORKERS)) % WORKERS
                mixing = _push(masses, sender, receiver, reading)
                covariance = mixing @ covariance @ mixing.T
        measured[step] = before if reading.before_exchange else covariance
    return _mean_error(measured[steps // 10 :], reading)


def _push(masses: list[float], sender: int, receiver: int, reading: Reading) -> npt.NDArray[np.float64]:
    """Move half of the sender's mass to the receiver, and return the mixing matrix."""
    sent = masses[sender] if reading.mixing == "before_halving" else masses[sender] / 2
    weight = 0.5 if reading.mixing in ("half", "symmetric") else sent / (sent + masses[receiver])
    masses[sender] /= 2
    masses[receiver] += masses[sender]
    mixing = np.eye(WORKERS)
    mixing[receiver, receiver], mixing[receiver, sender] = 1 - weight, weight
    if reading.mixing == "symmetric":
        mixing[sender] = mixing[receiver]
    return mixing


def _mean_error(covariances: npt.NDArray[np.float64], reading: Reading) -> float:
    """Sum of the workers' distances from their mean, averaged over covariances [steps, M, M]."""
    centering = np.eye(WORKERS) - 1 / WORKERS
    squares = (centering @ covariances @ centering).diagonal(axis1=1, axis2=2).clip(min=0)
    return float((squares if reading.squared else np.sqrt(squares)).sum(1).mean())
