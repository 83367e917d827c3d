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

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import NamedTuple

_GAIN_EMA_DECAY = 0.95
"""Decay of the exponential moving average of the gain."""
_COST_JITTER = 0.5
"""Random jitter on a message's cost of one credit. With fixed intervals, some groups of workers would never mix."""
_FORCE_SEND_CREDIT = 3.0
"""Credit level above which a message is sent even if its gain is small."""


class PeerState(NamedTuple):
    """A peer's published push-sum weight and its estimated squared distance from the mean weights."""

    mass: int
    drift: float


class AdaptiveRule:
    """Decides when a worker sends, and which receiver gains most.

    Attributes:
        rho: average messages per local step; may be changed at any time.
        drift: this worker's estimated squared distance from the mean weights (e in the module docstring).
    """

    def __init__(self, rho: float, generator: random.Random) -> None:
        self.rho = rho
        self._generator = generator
        self._credit = generator.random()
        self._mean_gain = 1.0
        self.drift = 0.0

    def step(self) -> bool:
        """Count a local step; returns whether there is credit for a message."""
        self.drift += 1.0
        self._credit = min(self._credit + self.rho, _FORCE_SEND_CREDIT + 1.0)
        return self._credit >= 1.0

    def merged(self, weight: float, sender_drift: float) -> None:
        """Update the drift after a merge with `weight`, given the sender's drift."""
        self.drift = (1.0 - weight) ** 2 * self.drift + weight**2 * sender_drift

    def gains(self, mass_units: int, others: Sequence[PeerState]) -> list[float]:
        """Return each candidate receiver's expected error reduction from a message with this much mass."""
        gains = []
        for mass, drift in others:
            a = mass_units / (mass + mass_units)
            gains.append(a * (2.0 * drift - a * (drift + self.drift)))
        return gains

    def should_send(self, gain: float) -> bool:
        """Return whether this gain justifies sending now instead of waiting for a larger gain."""
        return gain > self._mean_gain or self._credit > _FORCE_SEND_CREDIT

    def sent(self, gain: float) -> None:
        """Deduct a sent message's cost from the credit, and update the average gain."""
        self._credit -= self._generator.uniform(1.0 - _COST_JITTER, 1.0 + _COST_JITTER)
        self._mean_gain = _GAIN_EMA_DECAY * self._mean_gain + (1.0 - _GAIN_EMA_DECAY) * max(gain, 0.0)
