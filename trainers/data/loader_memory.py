"""Estimates how much of /dev/shm the DataLoader workers need for their batches, and reports when it is full."""

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import get_worker_info

from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import UserError

DEV_SHM = Path("/dev/shm")
"""The directory in which torch and NCCL allocate shared memory, even if $GOSGD_SHM_DIR moves gosgd's own files."""


class LoaderQueue(NamedTuple):
    """Dimensions of a `DataLoader` prefetch queue, used to estimate its shared-memory use."""

    workers: int = 0
    batch_size: int = 0
    sample_bytes: int = 0
    samples: int | None = None  # dataset length; None if the loader is infinite or has no length
    prefetch_factor: int = 2
    held: int = 1  # number of batches that the training process still holds while it receives the next one

    def peak_bytes(self) -> int:
        """Return the shared memory in use when the queue is full."""
        if not self.workers:
            return 0
        queued_samples = (self.workers * self.prefetch_factor + self.held + 1) * self.batch_size
        return min(queued_samples, self.samples or queued_samples) * self.sample_bytes


def bytes_per_sample(batch: Any) -> int:
    return sum(tensor.nbytes // len(tensor) for tensor in _dense_tensors(batch) if tensor.dim() and len(tensor))


def _dense_tensors(batch: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(batch) if isinstance(leaf, Tensor) and not leaf.is_sparse]


def collate_and_share(collate: Callable[[Any], Any], samples: Any) -> Any:
    """Collate a batch and, in a `DataLoader` worker, move it to shared memory, raising an error if /dev/shm is full.

    By default, torch does this in a background thread, where a failure only drops the batch and training hangs.
    """
    batch = collate(samples)
    worker_info = get_worker_info()
    if worker_info is None:
        return batch
    tensors = _dense_tensors(batch)
    try:
        for tensor in tensors:
            tensor.share_memory_()  # type: ignore[no-untyped-call, unused-ignore]
    except RuntimeError as error:
        if os.strerror(errno.ENOSPC) not in str(error):
            raise
        needed_bytes = LoaderQueue(worker_info.num_workers, 1, sum(tensor.nbytes for tensor in tensors)).peak_bytes()
        raise UserError(
            f"out of shared memory: {DEV_SHM} ({size(shutil.disk_usage(DEV_SHM).total)}) is full, and each DataLoader"
            f" on this host needs {size(needed_bytes)}; enlarge {DEV_SHM}, or lower data.loader_workers or the"
            " batch size"
        ) from None
    return batch
