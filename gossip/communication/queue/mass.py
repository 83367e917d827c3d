"""Mass of workers and messages as integer shares.

Shares are integers out of `TOTAL`; lambda in a formula is shares / TOTAL. Every transfer conserves them exactly, while
the total of floating-point masses would drift.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

TOTAL = 1 << 62
"""Shares in a whole job: lambda = 1."""
SCANT, MINT = 1 << 20, 1 << 36
"""A worker with fewer than SCANT shares adds MINT: every death loses mass, and a worker with one share could send none.
The amount is too small to change an average in which others still hold mass; see `shares_to_mint`."""
LIMIT = TOTAL + TOTAL // 16
"""The most shares that one worker can hold."""


def share_out(workers: int) -> list[int]:
    """Initial shares of each worker: lambda_m = 1/M; the first ones get the remainder.

    Args:
        workers: M, at least 1.

    Raises:
        ValueError: `workers` is below 1.
    """
    if workers < 1:
        raise ValueError(f"got {workers} workers, expected at least 1")
    each, rest = divmod(TOTAL, workers)
    return [each + (worker < rest) for worker in range(workers)]


def split(shares: int, parts: int = 2) -> tuple[int, int]:
    """(kept, sent) of a push of one of `parts` equal parts; together they are exactly `shares`.

    Two parts are lambda_s <- lambda_s / 2 (thesis alg. 4). The remainder stays with the sender, so a worker with one
    share sends nothing.
    """
    assert shares >= 0
    sent = shares // parts
    return shares - sent, sent


def shares_to_mint(others: Iterable[int]) -> int:
    """Shares that a worker with fewer than SCANT adds.

    After hundreds of deaths all workers hold little. Then it adds no more than another one holds: with MINT, its
    weights would replace those of all others.

    Args:
        others: shares that the other workers hold.
    """
    most = max(others, default=0)
    return min(MINT, max(SCANT, most)) if most else MINT


def merge_weight(own: int, incoming: int) -> float:
    """The weight of an incoming message in w_r <- (lambda_r w_r + lambda w) / (lambda_r + lambda).

    Args:
        own: the receiver's shares before the merge.
        incoming: the message's shares, at least 1.

    Returns:
        lambda / (lambda_r + lambda) in (0, 1]; exactly 1 for a receiver without mass, whose weights are replaced.
    """
    assert own >= 0 and incoming > 0
    return incoming / (own + incoming)


@dataclass(frozen=True)
class Ledger:
    """Distribution of all shares of a job at one instant.

    Attributes:
        held: shares of the living workers, by (rank, generation).
        in_flight: shares of messages that a living worker will still read or take back.
        lost: shares of dead workers and of messages between them.
        minted: shares that workers added because they held almost none.
    """

    held: dict[tuple[int, int], int]
    in_flight: int
    lost: int
    minted: int

    @property
    def total(self) -> int:
        """Held, in-flight and lost shares less the minted ones; `TOTAL` in every reachable state."""
        return sum(self.held.values()) + self.in_flight + self.lost - self.minted

    @property
    def balanced(self) -> bool:
        """Whether the integers add up exactly."""
        return self.total == TOTAL
