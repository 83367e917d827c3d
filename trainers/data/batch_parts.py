"""Loads only a worker's slice of each global batch, for datasets whose samples are expensive to load."""

from collections.abc import Callable, Iterator
from itertools import count

from gosgd.trainers.data.batch import Batch, map_tensors

BatchSliceKey = tuple[int, int, int]
"""(step, start, stop), which identifies the samples `start:stop` of that step's global batch."""

_PREFETCH_MARGIN_DIVISOR = 8
"""Prefetch 1/8 extra on each side of a worker's slice of the global batch, because load balancing may resize it."""


def batch_rows(batch: Batch, rows: slice) -> Batch:
    return map_tensors(lambda tensor: tensor[rows], batch)


class BatchSliceLoader:
    """Loads and prefetches the slice of each global batch that this worker processes.

    Args:
        size: global batch size.
        read: loads one slice synchronously.
        read_ahead: loads a series of slices in background DataLoader workers; None if there are no such workers.
        cut: returns some rows of a prefetched slice.

    Attributes:
        prefetch_missed: whether a slice of this step was not prefetched and had to be loaded synchronously.
    """

    def __init__(
        self,
        size: int,
        read: Callable[[BatchSliceKey], Batch],
        read_ahead: Callable[[Iterator[BatchSliceKey]], Iterator[Batch]] | None,
        cut: Callable[[Batch, slice], Batch] = batch_rows,
    ) -> None:
        self._cut = cut
        self._global_batch_size = size
        self._load_slice = read
        self._prefetch_slices = read_ahead
        self._step = -1
        self._used_range = range(0)
        self._predicted_range = range(0)
        self._requested_ranges: dict[int, range] = {}
        self._loader: Iterator[Batch] | None = None
        self._prefetched_range = range(0)
        self._prefetched_batch: Batch = None
        self.prefetch_missed = False

    def begin(self, step: int) -> None:
        """Wait for the samples prefetched for `step`, chosen by which rows of earlier batches this worker requested."""
        if step != self._step + 1 or not self._used_range:
            self.close()
        if self._used_range:
            margin = len(self._used_range) // _PREFETCH_MARGIN_DIVISOR
            self._predicted_range = range(
                max(0, self._used_range.start - margin), min(self._global_batch_size, self._used_range.stop + margin)
            )
        if self._loader is None and self._prefetch_slices is not None and self._used_range:
            self._loader = self._prefetch_slices(self._prefetch_keys(step))
        self._step, self._used_range, self._prefetched_range, self.prefetch_missed = step, range(0), range(0), False
        if self._loader is not None:
            self._prefetched_batch = next(self._loader)
            self._prefetched_range = self._requested_ranges.pop(step)

    def _prefetch_keys(self, first_step: int) -> Iterator[BatchSliceKey]:
        for step in count(first_step):
            self._requested_ranges[step] = self._predicted_range
            yield step, self._predicted_range.start, self._predicted_range.stop

    def part(self, start: int, stop: int) -> Batch:
        """Return the samples `start:stop` of the current global batch."""
        # Remember the requested rows, to prefetch the same rows of later batches. A non-adjacent request is one-off
        # work taken over from a failed worker, so it is not remembered.
        if not self._used_range or start == self._used_range.stop:
            self._used_range = range(self._used_range.start if self._used_range else start, stop)
        offset = self._prefetched_range.start
        if offset <= start and stop <= self._prefetched_range.stop:
            return self._cut(self._prefetched_batch, slice(start - offset, stop - offset))
        self.prefetch_missed = self._prefetch_slices is not None
        return self._load_slice((self._step, start, stop))

    def close(self) -> None:
        """Drop the prefetch iterator, which shuts down its DataLoader workers."""
        self._loader = None
        self._requested_ranges.clear()
