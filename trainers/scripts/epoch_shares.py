"""Division of an epoch among workers of unequal speed, without communication.

Every rank has an equal share of the epoch. A worker that has finished its share continues with those of slower workers,
from their ends. It knows only how many steps each worker has made, and every worker publishes that anyway.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping

from gosgd.gossip.membership.job_view import JobView
from gosgd.gossip.membership.member import Member

_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2
"""The fractional parts of its multiples are spread evenly over [0, 1), also if there are only a few of them."""


class EpochShares:
    """Chooses the parts of one epoch that one worker trains on.

    Args:
        parts: number of parts in the epoch.
        workers: number of workers that the job began with. Higher ranks have no share of their own.
        done: parts of its share that earlier processes of this rank have used.
    """

    def __init__(self, parts: int, workers: int, rank: int, done: int = 0) -> None:
        self._parts = parts
        self._rank = rank
        self._shares = {other: range(other, parts, workers) for other in range(workers)}
        self._own = iter(self._shares.get(rank, range(0))[done:])
        self._passed = dict.fromkeys(self._shares, 0)  # parts at the end of each share that this worker has looked at
        self._generator = random.Random(rank)

    def next_part(self, made: Mapping[int, float]) -> int:
        """Return the index of the next part for this worker. It is a random one if all have been used.

        Args:
            made: parts that each rank has used in this epoch.
        """
        part = next(self._own, None)
        if part is None:
            part = self._take_from_slower_worker(made)
        return self._generator.randrange(self._parts) if part is None else part

    def _take_from_slower_worker(self, made: Mapping[int, float]) -> int | None:
        surplus = self._expected_surplus(made)
        low, high = self._stripe(surplus)
        candidates = []
        for rank, share in self._shares.items():
            if rank == self._rank:
                continue
            depth = self._passed[rank]
            unused = len(share) - made.get(rank, 0.0)
            while depth < unused and not low <= (share[-1 - depth] // len(self._shares) * _GOLDEN_RATIO) % 1 < high:
                depth += 1
            if depth < unused:
                # Shares are taken in proportion to what their owners will leave.
                candidates.append(((depth + 0.5) / max(-surplus[rank], 0.1), rank, depth))
        if not candidates:
            return None
        _, rank, depth = min(candidates)
        self._passed[rank] = depth + 1
        return self._shares[rank][-1 - depth]

    def _expected_surplus(self, made: Mapping[int, float]) -> dict[int, float]:
        """Return how many parts more than its share each rank will use, if all keep their speeds."""
        scale = self._parts / max(sum(made.values()), 1.0)
        ranks = {*self._shares, *made, self._rank}
        return {rank: made.get(rank, 0.0) * scale - len(self._shares.get(rank, ())) for rank in ranks}

    def _stripe(self, surplus: Mapping[int, float]) -> tuple[float, float]:
        """Return this worker's interval of [0, 1). Fast workers take different parts, as their intervals differ."""
        own = max(surplus[self._rank], 1.0)
        lower = sum(max(value, 0.0) for rank, value in surplus.items() if rank < self._rank)
        higher = sum(max(value, 0.0) for rank, value in surplus.items() if rank > self._rank)
        whole = lower + own + higher
        return lower / whole, (lower + own) / whole


class StepsInEpoch:
    """Counts the steps that each rank has made in the present epoch.

    Steps before the construction are estimated, because a restarted worker has not seen the epoch begin.

    Args:
        workers: number of workers that the job began with.
        made: steps of all workers in this epoch so far.
    """

    def __init__(self, view: JobView, workers: int, made: int) -> None:
        self._view = view
        self._seen: dict[Member, int] = {member: view.status(member).steps_made for member in view.members()}
        part_of_job = made / max(view.total_steps(), made, 1)
        self._steps = dict.fromkeys(range(workers), 0.0)
        self._steps |= {member.rank: steps * part_of_job for member, steps in self._seen.items()}
        # The other steps are those of dead processes, or of an earlier job that this one resumes.
        unexplained = made - sum(self._steps.values())
        owners = [member.rank for member in self._seen if member.generation] or list(range(workers))
        for rank in owners:
            self._steps[rank] += unexplained / len(owners)

    def by_rank(self) -> Mapping[int, float]:
        """Return the steps of each rank."""
        for member in self._view.members():
            steps = self._view.status(member).steps_made
            self._steps[member.rank] = self._steps.get(member.rank, 0.0) + steps - self._seen.get(member, 0)
            self._seen[member] = steps
        return self._steps
