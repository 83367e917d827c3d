"""Space for the tensors that the workers of a host share: how much a job needs, and where it finds it.

A YAML job knows its need before it starts, and a script when it builds its exchange. The first process that knows it
chooses the place for all: the job directory, or the temporary directory if /dev/shm is too small, as in Docker.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

from gosgd.gossip.communication.membership.host_members import words_bytes
from gosgd.gossip.communication.membership.shm_directory import (
    SECOND_PREFIX,
    SHM_DIR,
    ShmDirectory,
    enough_for,
    existing_root,
    no_room,
    remove_stale,
)
from gosgd.gossip.communication.parameter_server import central_variable
from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import UserError

_PAGE = 4096


def shared_memory(
    workers: int, capacity: int, vector: int, slots: int, has_server: int = 0, blocks: int = 1, publishes: bool = True
) -> int:
    """Bytes of shared memory: control words, message slots, published weights and the initial weights of gossip.

    Args:
        workers: number of workers on this host.
        capacity: maximum number of simultaneous workers.
        vector: bytes of a weight vector.
        slots: message slots per worker.
        has_server: 1 if a server keeps a central variable, with one buffer per worker.
        blocks: number of blocks that the weights are exchanged in.
        publishes: whether the workers publish their weights.
    """
    block = -(-vector // blocks)
    words = _pages(words_bytes(capacity, blocks))
    published = _pages((blocks + 1) * block) if publishes else 0
    per_worker = words + slots * _pages(block) + published
    initial = _pages(vector) if slots else 0
    per_server = _pages(central_variable.size(vector, capacity)) + workers * _pages(vector)
    return workers * per_worker + initial + has_server * per_server + 2 * _PAGE


def _pages(size: int) -> int:
    return -(-size // _PAGE) * _PAGE


def check_room(needed: int, job: ShmDirectory | None) -> str | None:
    """Check that a new job, or further workers of `job`, will find `needed` bytes. Nothing is written.

    Returns:
        A warning if these bytes are in the temporary directory.

    Raises:
        UserError: no place is large enough.
    """
    if job is not None and job.has_place_for_tensors():
        if not _has_room(job.tensors, needed):
            raise UserError(no_room(job.tensors.parent, needed))
        return None
    where = existing_root()
    return _warning(where, _find_room(where, needed), needed)


def make_room(needed: int, job: ShmDirectory, required: bool = True) -> str | None:
    """Choose the place for the tensors of a job, unless another process has chosen it.

    Args:
        required: whether to refuse a job that fits nowhere. Otherwise it stays in its directory.

    Returns:
        A warning if this call has chosen the temporary directory.

    Raises:
        UserError: no place is large enough.
    """
    where = found = job.of_all_shards().path.parent
    try:
        if not job.has_place_for_tensors():
            found = _find_room(where, needed)
    except UserError:
        if required and not job.has_place_for_tensors():  # another worker may have chosen, and taken its part
            raise
    return _warning(where, found, needed) if job.place_tensors(found) else None


def _find_room(where: Path, needed: int) -> Path:
    """Return `where`, or the temporary directory if only this is large enough and the user has not chosen a folder."""
    if _has_room(where, needed):
        return where
    remove_stale()
    if _has_room(where, needed):
        return where
    try:
        elsewhere = Path(tempfile.gettempdir())
    except FileNotFoundError:  # no writable folder, as in a read-only container
        raise UserError(no_room(where, needed)) from None
    if SHM_DIR not in os.environ:
        remove_stale(elsewhere, SECOND_PREFIX)  # of jobs whose /dev/shm has ended with their container
        if _has_room(elsewhere, needed):
            return elsewhere
    raise UserError(no_room(where, needed))


def _has_room(where: Path, needed: int) -> bool:
    return needed <= shutil.disk_usage(where).free


def _warning(where: Path, found: Path, needed: int) -> str | None:
    if found == where:
        return None
    enough = enough_for(needed)
    return (
        f"{where} has {size(shutil.disk_usage(where).free)} free and the job needs up to {size(needed)}: messages are"
        f" stored in {found}, which is slower\nto enlarge {where}: docker run --shm-size={enough}, or mount -o"
        f" remount,size={enough} {where}"
    )
