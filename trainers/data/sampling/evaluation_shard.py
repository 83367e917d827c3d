"""Splits the held-out samples among workers for distributed evaluation."""

from typing import NamedTuple


class EvaluationShard(NamedTuple):
    """One worker's contiguous slice of the evaluation set. Unlike `DistributedSampler`, it adds no padding."""

    rank: int
    workers: int

    def of(self, samples: int) -> slice:
        """Return this worker's slice of the sample indices, which may be empty with more workers than samples."""
        return slice(samples * self.rank // self.workers, samples * (self.rank + 1) // self.workers)


UNSHARDED = EvaluationShard(0, 1)
