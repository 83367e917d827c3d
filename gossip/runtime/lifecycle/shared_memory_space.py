"""Estimates how much shared memory a job needs, and chooses where to store the shared tensors.

The size is known before launch for a YAML job, and when the exchange is built for a script. The first process to know
it picks the location for all workers: /dev/shm or, if that is too small (as in Docker), the temporary directory.
"""

import os
import shutil
import tempfile
from pathlib import Path

from gosgd.gossip.communication.membership.host_members import control_block_bytes
from gosgd.gossip.communication.membership.shm_directory import (
    SHM_DIR_ENV,
    SPILL_PREFIX,
    ShmDirectory,
    existing_root,
    out_of_space_message,
    remove_stale,
    suggest_shm_size,
)
from gosgd.gossip.communication.parameter_server import central_variable
from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import UserError

_PAGE = 4096


def shared_memory(
    workers: int, capacity: int, vector: int, slots: int, has_server: int = 0, blocks: int = 1, publishes: bool = True
) -> int:
    """Return the bytes of shared memory that a host needs for worker status, message buffers and weight snapshots.

    Args:
        workers: number of workers on this host.
        capacity: maximum number of simultaneous workers.
        vector: size of the weight vector in bytes.
        slots: message buffers per worker.
        has_server: 1 if there is a parameter server, which needs the central weights and one buffer per worker.
        blocks: number of blocks into which the weights are split for the exchange.
    """
    block = -(-vector // blocks)
    control_block_size = _page_align(control_block_bytes(capacity, blocks))
    published = _page_align((blocks + 1) * block) if publishes else 0
    per_worker = control_block_size + slots * _page_align(block) + published
    initial = _page_align(vector) if slots else 0
    per_server = _page_align(central_variable.file_bytes(vector, capacity)) + workers * _page_align(vector)
    return workers * per_worker + initial + has_server * per_server + 2 * _PAGE


def _page_align(size: int) -> int:
    return -(-size // _PAGE) * _PAGE


def check_free_space(needed: int, job: ShmDirectory | None) -> str | None:
    """Check that `needed` bytes are free for a new job, or for additional workers of `job`, without allocating them.

    Returns a warning if only the temporary directory is large enough, and raises `UserError` if no location is.
    """
    if job is not None and job.has_tensor_location():
        if not _has_free_space(job.tensors, needed):
            raise UserError(out_of_space_message(job.tensors.parent, needed))
        return None
    preferred_dir = existing_root()
    return _fallback_warning(preferred_dir, _find_free_directory(preferred_dir, needed), needed)


def choose_tensor_directory(needed: int, job: ShmDirectory, required: bool = True) -> str | None:
    """Choose the directory for the job's shared tensors, unless another process already has.

    Returns a warning if this call falls back to the temporary directory. If no location is large enough, it raises
    `UserError` when `required` is set, and otherwise keeps the shared-memory directory.
    """
    preferred_dir = chosen_dir = job.top_level_directory().path.parent
    try:
        if not job.has_tensor_location():
            chosen_dir = _find_free_directory(preferred_dir, needed)
    except UserError:
        if required and not job.has_tensor_location():  # a peer may have just used the space for this same job
            raise
    return _fallback_warning(preferred_dir, chosen_dir, needed) if job.set_tensor_location(chosen_dir) else None


def _find_free_directory(preferred_dir: Path, needed: int) -> Path:
    """Return a directory with enough space, falling back to the temporary directory unless the user has chosen one."""
    if _has_free_space(preferred_dir, needed):
        return preferred_dir
    remove_stale()
    if _has_free_space(preferred_dir, needed):
        return preferred_dir
    try:
        temp_dir = Path(tempfile.gettempdir())
    except FileNotFoundError:  # no writable folder, as in a read-only container
        raise UserError(out_of_space_message(preferred_dir, needed)) from None
    if SHM_DIR_ENV not in os.environ:
        remove_stale(temp_dir, SPILL_PREFIX)  # files left by jobs whose container has exited
        if _has_free_space(temp_dir, needed):
            return temp_dir
    raise UserError(out_of_space_message(preferred_dir, needed))


def _has_free_space(preferred_dir: Path, needed: int) -> bool:
    return needed <= shutil.disk_usage(preferred_dir).free


def _fallback_warning(preferred_dir: Path, chosen_dir: Path, needed: int) -> str | None:
    if chosen_dir == preferred_dir:
        return None
    suggested_size = suggest_shm_size(needed)
    return (
        f"{preferred_dir} has {size(shutil.disk_usage(preferred_dir).free)} free and the job needs up to"
        f" {size(needed)}: messages are stored in {chosen_dir}, which is slower\nto enlarge {preferred_dir}: docker run"
        f" --shm-size={suggested_size}, or mount -o remount,size={suggested_size} {preferred_dir}"
    )
