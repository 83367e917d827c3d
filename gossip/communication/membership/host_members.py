"""Tracks the workers on one host through their files in shared memory.

A worker with rank R and restart count G owns `R-G.lock` (locked while the process is alive), `R-G.words` (its status
array, called the control block), `R-G.slot-K` (message buffers) and `R-G.published` (weights for evaluation).
"""

import logging
from collections.abc import Sequence
from pathlib import Path

from gosgd.gossip.communication.membership import control_block, open_file_limit
from gosgd.gossip.communication.membership.control_block import ControlBlock
from gosgd.gossip.communication.membership.liveness_locks import LockProbe
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, map_file

_log = logging.getLogger("gosgd")
_PARTITION_FILE = "sides"


def map_uint64_array(path: Path, count: int, create: bool = False) -> memoryview:
    return memoryview(map_file(path, control_block.WORD_BYTES * count, create)).cast("Q")


def control_block_bytes(capacity: int, blocks: int) -> int:
    return control_block.word_count(capacity * blocks) * control_block.WORD_BYTES


def enable_partition_simulation(directory: ShmDirectory) -> memoryview:
    """Enable simulated network partitions. Call this before the workers start.

    Returns a writable array with each rank's partition id. Workers with different ids cannot reach each other.
    """
    return map_uint64_array(directory.path / _PARTITION_FILE, directory.capacity, create=True)


class JobMembers(MemberTable):
    """Lets any process of the same user read the status of the workers on this host. Not thread-safe.

    Args:
        blocks: number of blocks that the model's weights are split into. If 0, it is inferred from the workers' files.
    """

    def __init__(self, directory: ShmDirectory, blocks: int = 0) -> None:
        open_file_limit.raise_soft_limit()
        self.directory = directory
        self.capacity = directory.capacity
        self._blocks = blocks
        self.board = map_uint64_array(directory.path / "board", self.capacity)  # shared restart counters, by rank
        partition_file = directory.path / _PARTITION_FILE
        self._partition_ids = map_uint64_array(partition_file, self.capacity) if partition_file.exists() else None
        self._fence = load_fence()
        self._cached_counters = bytes(control_block.WORD_BYTES * self.capacity)
        self._generation_counts = [0] * self.capacity
        self._workers_by_rank: dict[int, list[WorkerId]] = {}
        self._words: dict[WorkerId, memoryview] = {}
        self._lock_probes: dict[WorkerId, LockProbe | None] = {}

    @property
    def blocks(self) -> int:
        """Number of blocks that the weights are split into, or 1 until a worker has joined."""
        if not self._blocks:
            file_sizes = [file.stat().st_size for file in self.directory.path.glob("*.words")]
            self._blocks = control_block.infer_block_count(
                max(file_sizes, default=0) // control_block.WORD_BYTES, self.capacity
            )
        return self._blocks or 1

    @property
    def _word_count(self) -> int:
        return control_block.word_count(self.capacity * self.blocks)

    def generations(self) -> Sequence[int]:
        if self.board.tobytes() != self._cached_counters:
            self._fence()
            self._cached_counters = self.board.tobytes()
            for rank, count in enumerate(memoryview(self._cached_counters).cast("Q")):
                if count > self._generation_counts[rank]:
                    self._track_new_processes(rank, count)
        return self._generation_counts

    def _track_new_processes(self, rank: int, generation_count: int) -> None:
        """Start tracking a rank's newly started processes, whose lock files must already exist."""
        newest_id = WorkerId(rank, generation_count - 1)
        if not self.file(newest_id, "lock").exists():
            if self.directory.path.is_dir():  # otherwise the job has ended
                _log.warning(
                    "worker %d: left out of the exchange, because its process (restart number %d) has no lock file to"
                    " show that it is alive; check that nothing deletes the job's shared-memory files",
                    rank,
                    newest_id.generation,
                )
            return
        if newest_id.generation == 0:
            predecessors = []  # skip the directory scan, which is slow when hundreds of workers start together
        else:
            predecessors = [worker_id for worker_id in self.workers_with_file(rank, "lock") if worker_id < newest_id]
        for worker_id in {*self._workers_by_rank.get(rank, ())} - {*predecessors}:
            self._forget_worker(worker_id)
        self._generation_counts[rank] = generation_count
        self._workers_by_rank[rank] = [*predecessors, newest_id]
        for worker_id in predecessors:
            self._release_files(worker_id)
        for worker_id in self._workers_by_rank[rank]:
            self.open(worker_id)

    def workers_with_file(self, rank: int, kind: str) -> list[WorkerId]:
        """Return the processes of a rank that have a file with the given suffix on this host, oldest first."""
        generations = [path.stem.partition("-")[2] for path in self.directory.glob(f"{rank}-*.{kind}")]
        return sorted(WorkerId(rank, int(number)) for number in generations if number.isdecimal())

    def members_of(self, rank: int, count: int) -> list[WorkerId]:
        return [worker_id for worker_id in self._workers_by_rank.get(rank, ()) if worker_id.generation < count]

    def _forget_worker(self, worker_id: WorkerId) -> None:
        """Stop tracking an exited worker whose files have been removed."""
        self._release_files(worker_id)
        del self._lock_probes[worker_id]
        self._words.pop(worker_id, None)

    def all_words(self) -> list[ControlBlock]:
        """Return the shared status arrays of all past and present workers, faster than calling `open` on each."""
        self.generations()
        return [*self._words.values()]

    def file(self, member: WorkerId, kind: str) -> Path:
        return self.directory.file(member, kind)

    def open(self, member: WorkerId) -> ControlBlock:
        """Map a worker's shared status array. Returns all zeros if its file is invalid or incomplete."""
        if member not in self._words:
            self._words[member] = self._map_control_block(member)
            if member in self._lock_probes and self._lock_probes[member] is None:
                self._release_files(member)
        return self._words[member]

    def _map_control_block(self, worker_id: WorkerId) -> memoryview:
        size, file = self._word_count, self.file(worker_id, "words")
        zeroed_block = memoryview(bytes(control_block.WORD_BYTES * size)).cast("Q")
        try:
            available_words = min(size, file.stat().st_size // control_block.WORD_BYTES)
            if available_words < control_block.HEADER_SIZE:
                return zeroed_block  # the worker died while creating the file
            mapped_block = map_uint64_array(file, available_words)
        except (OSError, ValueError) as error:
            if open_file_limit.limit_reached(error):
                raise
            return zeroed_block  # the worker died while creating the file
        if mapped_block[control_block.MAGIC_INDEX] not in (0, control_block.MAGIC):
            _log.warning(
                "worker %d: left out of the exchange, because its shared-memory header is invalid (it begins with"
                " %#x); training continues without this worker",
                worker_id.rank,
                mapped_block[0],
            )
            return zeroed_block
        if available_words < size:  # the worker has a smaller model; keep its header to report the mismatch
            return memoryview(
                bytes(mapped_block[: control_block.HEADER_SIZE]).ljust(control_block.WORD_BYTES * size, b"\0")
            ).cast("Q")
        return mapped_block

    def dead(self, member: WorkerId) -> bool:
        """Return whether the worker's process has exited, as shown by its released lock."""
        if member not in self._lock_probes:
            try:
                self._lock_probes[member] = LockProbe(self.file(member, "lock"))
            except FileNotFoundError:
                self._lock_probes[member] = None
        probe = self._lock_probes[member]
        if probe is None:
            return True
        if probe.held():
            return False
        self._release_files(member)
        return True

    def close(self) -> None:
        """Close the workers' lock files. `dead` reopens them on demand."""
        for worker_id, probe in [*self._lock_probes.items()]:
            if probe is not None:
                probe.close()
                del self._lock_probes[worker_id]

    def _release_files(self, worker_id: WorkerId) -> None:
        """Free the file descriptors held for an exited worker, keeping an in-memory copy of its last status."""
        probe = self._lock_probes.get(worker_id)
        if probe is not None:
            probe.close()
        self._lock_probes[worker_id] = None
        control_words = self._words.get(worker_id)
        if control_words is not None and not control_words.readonly:
            self._words[worker_id] = memoryview(bytes(control_words)).cast("Q")
