"""Adaptive peer selection: send the message that reduces the consensus error most (thesis chapter 6).

The thesis asks for K(t) = argmin ||K P - (1/M) 1 1^T|| with one message per step, where P is the product of all
matrices so far. Workers can evaluate its diagonal part. With updates of variance 1 per coordinate and independent
differences from the mean, worker m has drifted by

    e_m <- e_m + 1                           after a local step
    e_r <- (1 - a)^2 e_r + a^2 e_s           after a merge with weight a

so a message with mass lambda lowers the receiver's part of the error by g = 2 a e_r - a^2 (e_r + e_s) with a = lambda /
(lambda_r + lambda). Every worker publishes e and its mass. The sender chooses the receiver with the largest g. It earns
rho messages per step, and sends when g is larger than for its previous messages.
"""

import random
from collections.abc import Sequence
from typing import NamedTuple

_ERROR_REDUCTION_DECAY = 0.95
"""EMA decay for the average benefit of a message: how much it reduces the receiver's distance from the mean weights."""
_SEND_INTERVAL_JITTER = 0.5
"""Relative jitter of the interval between messages. With fixed intervals, some groups of workers would never mix."""
_FORCE_SEND_CREDIT = 3.0
"""A worker that falls this many messages behind its target rate sends even if the expected benefit is small."""


class PeerState(NamedTuple):
    """A peer's published push-sum weight and its estimated squared distance from the mean weights."""

    mass: int
    drift: float


class AdaptiveRule:
    """Decides when a worker sends its weights, and estimates which receiver they would move closest to the mean.

    Attributes:
        rho: average messages per local step; may be changed at any time.
        drift: this worker's estimated squared distance from the mean weights (e in the module docstring).
    """

    def __init__(self, rho: float, generator: random.Random) -> None:
        self.rho = rho
        self._generator = generator
        self._send_credit = generator.random()
        self._mean_gain = 1.0
        self.drift = 0.0

    def step(self) -> bool:
        """Count a local step, and return whether the target rate allows another message."""
        self.drift += 1.0
        self._send_credit = min(self._send_credit + self.rho, _FORCE_SEND_CREDIT + 1.0)
        return self._send_credit >= 1.0

    def merged(self, weight: float, sender_drift: float) -> None:
        """Update this worker's estimated squared distance from the mean weights after merging a message."""
        self.drift = (1.0 - weight) ** 2 * self.drift + weight**2 * sender_drift

    def gains(self, mass_units: int, others: Sequence[PeerState]) -> list[float]:
        """Estimate how much a message of push-sum weight `mass_units` cuts each peer's squared distance to the mean."""
        gains = []
        for mass, drift in others:
            merge_weight = mass_units / (mass + mass_units)
            gains.append(merge_weight * (2.0 * drift - merge_weight * (drift + self.drift)))
        return gains

    def should_send(self, gain: float) -> bool:
        """Return whether a message's expected benefit is above average, or this worker is far behind its send rate."""
        return gain > self._mean_gain or self._send_credit > _FORCE_SEND_CREDIT

    def sent(self, gain: float) -> None:
        """Deduct a sent message from the rate limiter, and add its expected benefit to the moving average."""
        self._send_credit -= self._generator.uniform(1.0 - _SEND_INTERVAL_JITTER, 1.0 + _SEND_INTERVAL_JITTER)
        self._mean_gain = _ERROR_REDUCTION_DECAY * self._mean_gain + (1.0 - _ERROR_REDUCTION_DECAY) * max(gain, 0.0)
