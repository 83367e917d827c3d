"""Cost model of an exchange per worker and step: messages, bytes, processor time and waiting time."""

from __future__ import annotations

import math
import statistics
from typing import NamedTuple

from gosgd.gossip.communication_matrices import messages
from gosgd.gossip.methods.gosgd_options import GoSGDConfig
from gosgd.gossip.methods.method_config import MethodConfig

JITTER = 0.05
"""Standard deviation of the step time relative to its mean; it determines how long collective methods wait."""
FULL = 0.5
"""Largest fraction of the bandwidth that messages may use."""


class Net(NamedTuple):
    """Network with its bandwidth and latency.

    Attributes:
        bytes_per_s: bandwidth of each worker in each direction.
        latency_s: one-way latency.
    """

    name: str
    bytes_per_s: float
    latency_s: float


class Rates(NamedTuple):
    """Processor time in seconds per byte sent, including memory access and protocol."""

    gossip: float
    collective: float


class Cost(NamedTuple):
    """Cost of a method per worker and step.

    Attributes:
        messages: number of vectors sent.
        sent: bytes sent.
        work_s: processor time.
        wait_s: waiting time for the network and for other workers.
        load: fraction of the bandwidth in use.
    """

    messages: float
    sent: float
    work_s: float
    wait_s: float
    load: float

    def over(self, step_s: float) -> float:
        """Step time relative to no exchange."""
        return 1 + (self.work_s + self.wait_s) / step_s


def slowest(workers: int, steps: int = 1, jitter: float = JITTER) -> float:
    """Expected delay of the slowest of M workers, in steps: jitter sqrt(steps) E[max of M normal variables].

    The expectation uses Blom's approximation.
    """
    quantile = statistics.NormalDist().inv_cdf((workers - 0.375) / (workers + 0.25))
    return jitter * math.sqrt(steps) * max(0.0, quantile)


def all_reduce_s(size: float, workers: int, net: Net) -> float:
    """Duration of an all-reduce, the faster of a ring, 2 (M - 1) (V / (M B) + l), and a tree, 2 (V / B + l log2 M)."""
    ring = 2 * (workers - 1) * (size / workers / net.bytes_per_s + net.latency_s)
    tree = 2 * (size / net.bytes_per_s + net.latency_s * math.log2(workers))
    return min(ring, tree)


def cost(config: MethodConfig, workers: int, size: float, step_s: float, net: Net, rates: Rates) -> Cost:
    """Cost of a method per worker and step.

    Args:
        config: options of gosgd or of a collective method.
        workers: M.
        size: V, bytes per sent vector.
        step_s: duration of a step without exchange.
    """
    sent = messages(config.exchanges(workers), workers) * size
    if isinstance(config, GoSGDConfig):
        work = rates.gossip * sent
        return Cost(config.first_rho, sent, work, 0.0, sent / net.bytes_per_s / (step_s + work))
    period = getattr(config, "tau", None) or 1
    work = rates.collective * sent
    wait = all_reduce_s(size, workers, net) / period + slowest(workers, period) * step_s / period
    load = sent / net.bytes_per_s / (step_s + work + wait)
    return Cost(messages(config.exchanges(workers), workers), sent, work, wait, load)


def most_rho(size: float, step_s: float, net: Net, rates: Rates) -> float:
    """Largest rho that uses at most the fraction FULL of the bandwidth: rho V / B = FULL (s + g rho V), at most 1."""
    free = size / net.bytes_per_s - FULL * rates.gossip * size
    return 1.0 if free <= 0 else min(1.0, FULL * step_s / free)
