"""Fixed-point arithmetic for mass, the push-sum weight of workers and messages.

Mass is counted in integer units, and lambda in formulas is units / `TOTAL_MASS`. Integers are conserved exactly by
every transfer, whereas a floating-point total would drift.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

TOTAL_MASS = 1 << 62
"""Total mass units in a job, which corresponds to a push-sum weight of 1."""
LOW_MASS_THRESHOLD, MASS_TOP_UP = 1 << 20, 1 << 36
"""A worker whose push-sum weight falls below the threshold adds up to `MASS_TOP_UP` units to it. Worker failures
destroy weight, and without a top-up the integer weight would eventually be too small to halve for a message."""
MAX_MASS = TOTAL_MASS + TOTAL_MASS // 16
"""Upper bound on the mass that one worker can hold."""


def initial_masses(workers: int) -> list[int]:
    """Split the total mass evenly among the initial workers. The lowest ranks get the remainder."""
    if workers < 1:
        raise ValueError(f"got {workers} workers, expected at least 1")
    mass_per_worker, remainder = divmod(TOTAL_MASS, workers)
    return [mass_per_worker + (worker < remainder) for worker in range(workers)]


def split_mass(mass_units: int, parts: int = 2) -> tuple[int, int]:
    """Split a mass exactly into (kept, sent), where the sent fraction is 1 / `parts`.

    The default halves the mass (thesis alg. 4). The sender keeps the remainder, so a single unit is never sent.
    """
    assert mass_units >= 0
    sent_mass = mass_units // parts
    return mass_units - sent_mass, sent_mass


def mass_top_up(others: Iterable[int]) -> int:
    """Return how much new mass a nearly depleted worker creates, given the masses of its peers.

    After hundreds of failures, every worker has little mass. The amount is then capped at the largest peer mass,
    because a much heavier worker would overwrite all other workers' weights.
    """
    max_peer_mass = max(others, default=0)
    return min(MASS_TOP_UP, max(LOW_MASS_THRESHOLD, max_peer_mass)) if max_peer_mass else MASS_TOP_UP


def merge_weight(own: int, message_mass: int) -> float:
    """Return a message's mixing coefficient in (0, 1], given the receiver's mass and the message's mass.

    The result is exactly 1 for a receiver without mass, so the message replaces its weights.
    """
    assert own >= 0 and message_mass > 0
    return message_mass / (own + message_mass)


@dataclass(frozen=True)
class MassLedger:
    """Breakdown of a job's total push-sum weight (mass) at one instant, in integer units."""

    held: dict[tuple[int, int], int]  # mass of each live worker, by (rank, generation)
    in_flight: int  # mass of messages that a live worker will still read or reclaim
    lost: int  # mass of dead workers and of messages between them
    minted: int  # mass that workers added because their own had almost reached zero

    @property
    def total(self) -> int:
        """Accounted mass, excluding newly created mass. The protocol guarantees that this equals `TOTAL_MASS`."""
        return sum(self.held.values()) + self.in_flight + self.lost - self.minted

    @property
    def balanced(self) -> bool:
        """Whether mass is exactly conserved."""
        return self.total == TOTAL_MASS
