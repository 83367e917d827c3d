"""Rule of adaptive peers: the message that lowers the consensus error most (thesis chapter 6).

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

_MEMORY = 0.95
"""Weight of earlier messages in the running average of the gain."""
_SPREAD = 0.5
"""A message costs 1 - _SPREAD to 1 + _SPREAD credits: with equal intervals, groups of workers would never mix."""
_PATIENCE = 3.0
"""Credits above which a message is sent even if it gains little."""


class PeerState(NamedTuple):
    """Figures that a worker publishes: the shares it holds, and e."""

    mass: int
    drift: float


class AdaptiveRule:
    """Decides when a worker sends, and which receiver gains most.

    Args:
        rho: messages per local step, on average.
        generator: source of randomness.

    Attributes:
        drift: e of this worker.
        rho: may be changed at any time.
    """

    def __init__(self, rho: float, generator: random.Random) -> None:
        self.rho = rho
        self._generator = generator
        self._credit = generator.random()
        self._usual = 1.0
        self.drift = 0.0

    def step(self) -> bool:
        """Count a local step; returns whether there is credit for a message."""
        self.drift += 1.0
        self._credit = min(self._credit + self.rho, _PATIENCE + 1.0)
        return self._credit >= 1.0

    def merged(self, weight: float, theirs: float) -> None:
        """Update the drift after a merge with `weight`; `theirs` is e of the sender."""
        self.drift = (1.0 - weight) ** 2 * self.drift + weight**2 * theirs

    def gains(self, shares: int, others: Sequence[PeerState]) -> list[float]:
        """Gain g of a message with these shares, for each possible receiver."""
        found = []
        for mass, drift in others:
            a = shares / (mass + shares)
            found.append(a * (2.0 * drift - a * (drift + self.drift)))
        return found

    def worth(self, gain: float) -> bool:
        """Whether to send for this gain now instead of waiting for a larger one."""
        return gain > self._usual or self._credit > _PATIENCE

    def sent(self, gain: float) -> None:
        """Pay for a message that was sent."""
        self._credit -= self._generator.uniform(1.0 - _SPREAD, 1.0 + _SPREAD)
        self._usual = _MEMORY * self._usual + (1.0 - _MEMORY) * max(gain, 0.0)
