"""Fixed-point arithmetic for mass, the push-sum weight of workers and messages.

The integer `TOTAL_MASS` represents a push-sum weight of 1. Integers are conserved exactly by every transfer, whereas a
floating-point total would drift.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

TOTAL_MASS = 1 << 62
"""Fixed-point representation of 1.0, the sum of all push-sum weights in a job."""
LOW_MASS_THRESHOLD, MASS_TOP_UP = 1 << 20, 1 << 36
"""A worker whose push-sum weight falls below the threshold adds up to `MASS_TOP_UP` units to it. Worker failures
destroy weight, and without a top-up the integer weight would eventually be too small to halve for a message."""
MAX_MASS = TOTAL_MASS + TOTAL_MASS // 16
"""Upper bound on one worker's push-sum weight: the job's total, plus a margin for weight added after failures."""


def initial_masses(workers: int) -> list[int]:
    """Split the total push-sum weight evenly among the initial workers. The lowest ranks get the remainder."""
    if workers < 1:
        raise ValueError(f"got {workers} workers, expected at least 1")
    mass_per_worker, remainder = divmod(TOTAL_MASS, workers)
    return [mass_per_worker + (worker < remainder) for worker in range(workers)]


def split_mass(mass_units: int, parts: int = 2) -> tuple[int, int]:
    """Split an integer push-sum weight into (kept, sent), where the sent fraction is 1 / `parts`.

    GoSGD sends half (thesis alg. 4). The sent amount is rounded down, so it is 0 for a weight of one unit.
    """
    assert mass_units >= 0
    sent_mass = mass_units // parts
    return mass_units - sent_mass, sent_mass


def mass_top_up(others: Iterable[int]) -> int:
    """Return how much to add to a push-sum weight that is almost zero, given the peers' push-sum weights.

    After hundreds of failures, all push-sum weights are tiny. The amount is then capped at the largest of `others`,
    because this worker's model would otherwise dominate every average.
    """
    max_peer_mass = max(others, default=0)
    return min(MASS_TOP_UP, max(LOW_MASS_THRESHOLD, max_peer_mass)) if max_peer_mass else MASS_TOP_UP


def merge_weight(own: int, message_mass: int) -> float:
    """Return a message's mixing coefficient in (0, 1], given the push-sum weights of the receiver and the message.

    The result is exactly 1 if `own` is 0, so the message then replaces the receiver's model.
    """
    assert own >= 0 and message_mass > 0
    return message_mass / (own + message_mass)


@dataclass(frozen=True)
class MassLedger:
    """Breakdown of a job's total push-sum weight (mass) at one instant, in integer units."""

    held: dict[tuple[int, int], int]  # push-sum weight of each live worker, by (rank, restart count)
    in_flight: int  # push-sum weight of unread messages that a live worker will still read or take back
    lost: int  # push-sum weight of dead workers and of messages between them
    minted: int  # push-sum weight that workers created because their own had almost reached zero

    @property
    def total(self) -> int:
        """Sum of all push-sum weight, minus the weight created during the run. This must equal `TOTAL_MASS`."""
        return sum(self.held.values()) + self.in_flight + self.lost - self.minted

    @property
    def balanced(self) -> bool:
        """Whether the job's total push-sum weight is exactly conserved."""
        return self.total == TOTAL_MASS
