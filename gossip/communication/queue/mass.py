"""Fixed-point arithmetic for mass, the push-sum weight of workers and messages.

The integer `TOTAL_MASS` represents a push-sum weight of 1. Integers are conserved exactly by every transfer, whereas a
floating-point total would drift.
"""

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
