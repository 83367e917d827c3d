"""Keeps several chunks of a transfer in flight, so that the link stays busy during latency and arithmetic."""

import time
from collections import deque
from collections.abc import Callable, Iterable

import torch
import torch.distributed as dist
from torch import Tensor

_DEPTH = 3
"""gloo runs two collectives at once. A third one is queued for the time in which a result is processed."""
_MIN_BYTES_IN_FLIGHT = 2**22
"""Small chunks need a deeper pipeline to hide the latency."""
_TARGET_NUM_BUCKETS = 16
_BUCKET_NUMEL_LIMITS = 2**16, 2**26
"""Minimum and maximum elements per bucket. Large models get large buckets to limit the number of kernel launches."""
_SMALL_BUCKET_BYTES = 2**20
_LOW_LATENCY_S, _LATENCY_SAMPLES = 0.005, 5


def bucket_size(dimension: int) -> int:
    """Return the number of elements that are mixed at a time."""
    min_numel, max_numel = _BUCKET_NUMEL_LIMITS
    return min(dimension, max_numel, max(min_numel, -(-dimension // _TARGET_NUM_BUCKETS)))


def scratch_copies(dimension: int, blocks: int) -> float:
    """Return the memory of a full pipeline of buckets, as a multiple of the model size."""
    return _DEPTH * min(bucket_size(dimension) / dimension, 1 / blocks)


def needs_pipeline(weights: Tensor, group: dist.ProcessGroup) -> bool:
    """Return whether background transfers over gloo have latency or arithmetic to hide. This is a collective.

    If they have not, further buckets in flight only overflow the queue of a slow link, and TCP stalls on the lost
    packets. The workers need not get the same answer.
    """
    if bucket_size(len(weights)) * weights.element_size() > _SMALL_BUCKET_BYTES:
        return True
    latencies = []
    for _ in range(_LATENCY_SAMPLES):
        start_time = time.perf_counter()
        dist.barrier(group)
        latencies.append(time.perf_counter() - start_time)
    return min(latencies) > _LOW_LATENCY_S


class Scratch:
    """Reusable memory for one chunk in flight."""

    def __init__(self) -> None:
        self.memory = torch.empty(0, dtype=torch.uint8, device="cpu")

    def view(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        nbytes = numel * dtype.itemsize
        if self.memory.nbytes < nbytes or self.memory.device != device:
            self.memory = torch.empty(nbytes, dtype=torch.uint8, device=device)
        return self.memory[:nbytes].view(dtype)


Finish = Callable[[], object]
ChunkTransfer = Callable[[Scratch], Finish]
"""Starts the communication of one chunk, and returns a function that waits for it and processes the result."""


class TransferPipeline:
    """Starts and finishes chunks in the same order, which must be the same on all workers."""

    def __init__(self) -> None:
        self._in_flight: deque[tuple[Finish, Scratch]] = deque()
        self._free_scratch: list[Scratch] = []

    def run(self, chunks: Iterable[ChunkTransfer]) -> None:
        """Transfer the chunks, and wait for all of them."""
        for chunk in chunks:
            self.start(chunk)
        self.finish_all()

    def start(self, chunk: ChunkTransfer) -> None:
        """Start a chunk. If the pipeline is full, finish the oldest one first."""
        while self._is_full():
            self._finish_oldest()
        scratch = self._free_scratch.pop() if self._free_scratch else Scratch()
        self._in_flight.append((chunk(scratch), scratch))

    def _is_full(self) -> bool:
        nbytes = sum(scratch.memory.nbytes for _, scratch in self._in_flight)
        return len(self._in_flight) >= (_DEPTH if nbytes >= _MIN_BYTES_IN_FLIGHT else _TARGET_NUM_BUCKETS)

    def _finish_oldest(self) -> None:
        finish, scratch = self._in_flight.popleft()
        finish()
        self._free_scratch.append(scratch)

    def finish_all(self) -> None:
        while self._in_flight:
            self._finish_oldest()
