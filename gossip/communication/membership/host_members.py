"""Members of a job on one host, their liveness and their control words.

The files of a member with rank R and generation G are `R-G.lock` (held while its process lives), `R-G.words`,
`R-G.slot-K` and `R-G.published`.
"""

from __future__ import annotations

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
_SIDES = "sides"


def map_words(path: Path, count: int, create: bool = False) -> memoryview:
    """Map a file as an array of 64-bit words."""
    return memoryview(map_file(path, control_block.WORD * count, create)).cast("Q")


def words_bytes(capacity: int, blocks: int) -> int:
    """Return the size of one member's control words in bytes."""
    return control_block.size(capacity * blocks) * control_block.WORD


def make_partition(directory: ShmDirectory) -> memoryview:
    """Prepare a job for simulated network partitions, before its members start.

    Returns:
        The side of each rank, to be written by the caller; members on different sides cannot reach each other.
    """
    return map_words(directory.path / _SIDES, directory.capacity, create=True)


class JobMembers(MemberTable):
    """Read access to the members on this host, for any process of the same user. The class is not thread-safe.

    Args:
        blocks: number of blocks that the weights are split into. By default it is found from the members' words.

    Attributes:
        board: per rank, the number of members so far.
    """

    def __init__(self, directory: ShmDirectory, blocks: int = 0) -> None:
        open_file_limit.raise_soft_limit()
        self.directory = directory
        self.capacity = directory.capacity
        self._blocks = blocks
        self.board = map_words(directory.path / "board", self.capacity)
        sides = directory.path / _SIDES
        self._sides = map_words(sides, self.capacity) if sides.exists() else None
        self._fence = load_fence()
        self._seen = bytes(control_block.WORD * self.capacity)
        self._counts = [0] * self.capacity
        self._of_rank: dict[int, list[WorkerId]] = {}
        self._words: dict[WorkerId, memoryview] = {}
        self._probes: dict[WorkerId, LockProbe | None] = {}

    @property
    def blocks(self) -> int:
        """Number of blocks that the weights are split into. It is 1 while there is no member."""
        if not self._blocks:
            files = [file.stat().st_size for file in self.directory.path.glob("*.words")]
            self._blocks = control_block.blocks(max(files, default=0) // control_block.WORD, self.capacity)
        return self._blocks or 1

    @property
    def _size(self) -> int:
        return control_block.size(self.capacity * self.blocks)

    def generations(self) -> Sequence[int]:
        """Return the number of members that each rank has had."""
        if self.board.tobytes() != self._seen:
            self._fence()
            self._seen = self.board.tobytes()
            for rank, count in enumerate(memoryview(self._seen).cast("Q")):
                if count > self._counts[rank]:
                    self._add(rank, count)
        return self._counts

    def _add(self, rank: int, count: int) -> None:
        """Add the new members of a rank. Each has created its lock file before it appeared on the board."""
        newest = WorkerId(rank, count - 1)
        if not self.file(newest, "lock").exists():
            if self.directory.path.is_dir():  # otherwise the job has ended
                _log.warning(
                    "worker %d: left out of the exchange, because its process (restart number %d) has no lock file to"
                    " show that it is alive; check that nothing deletes the job's shared-memory files",
                    rank,
                    newest.generation,
                )
            return
        if newest.generation == 0:
            older = []  # this saves hundreds of founders a look through the directory for each of the others
        else:
            older = [member for member in self.members_with_file(rank, "lock") if member < newest]
        for member in {*self._of_rank.get(rank, ())} - {*older}:
            self._forget(member)
        self._counts[rank] = count
        self._of_rank[rank] = [*older, newest]
        for member in older:
            self._archive(member)
        for member in self._of_rank[rank]:
            self.open(member)

    def members_with_file(self, rank: int, kind: str) -> list[WorkerId]:
        """Return the members of a rank that have a file of this kind on this host, oldest first."""
        numbers = [path.stem.partition("-")[2] for path in self.directory.glob(f"{rank}-*.{kind}")]
        return sorted(WorkerId(rank, int(number)) for number in numbers if number.isdecimal())

    def members_of(self, rank: int, count: int) -> list[WorkerId]:
        """Return the members of a rank that have files on this host and a generation below `count`, oldest first."""
        return [member for member in self._of_rank.get(rank, ()) if member.generation < count]

    def _forget(self, member: WorkerId) -> None:
        """Drop an ended member whose files have been removed."""
        self._archive(member)
        del self._probes[member]
        self._words.pop(member, None)

    def all_words(self) -> list[ControlBlock]:
        """Return the control words of all members so far. This is faster than `open` for each of them."""
        self.generations()
        return [*self._words.values()]

    def file(self, member: WorkerId, kind: str) -> Path:
        """Return the path of one of a member's files."""
        return self.directory.file(member, kind)

    def open(self, member: WorkerId) -> ControlBlock:
        """Return a member's control words. They are zeros if it died before it wrote them, or its file is invalid."""
        if member not in self._words:
            self._words[member] = self._map(member)
            if member in self._probes and self._probes[member] is None:
                self._archive(member)
        return self._words[member]

    def _map(self, member: WorkerId) -> memoryview:
        size, file = self._size, self.file(member, "words")
        empty = memoryview(bytes(control_block.WORD * size)).cast("Q")
        try:
            present = min(size, file.stat().st_size // control_block.WORD)
            if present < control_block.HEADER:
                return empty  # it died while it created the file
            mapped = map_words(file, present)
        except (OSError, ValueError) as error:
            if open_file_limit.limit_reached(error):
                raise
            return empty  # it died while it created the file
        if mapped[control_block.VALID] not in (0, control_block.MAGIC):
            _log.warning(
                "worker %d: left out of the exchange, because its shared-memory header is invalid (it begins with"
                " %#x); training continues without this worker",
                member.rank,
                mapped[0],
            )
            return empty
        if present < size:  # a member with a smaller model: its header is enough to reject it
            return memoryview(bytes(mapped[: control_block.HEADER]).ljust(control_block.WORD * size, b"\0")).cast("Q")
        return mapped

    def dead(self, member: WorkerId) -> bool:
        """Return whether the member's process has ended, which releases its lock."""
        if member not in self._probes:
            try:
                self._probes[member] = LockProbe(self.file(member, "lock"))
            except FileNotFoundError:
                self._probes[member] = None
        probe = self._probes[member]
        if probe is None:
            return True
        if probe.held():
            return False
        self._archive(member)
        return True

    def close(self) -> None:
        """Close the lock files of the members; a later `dead` opens them again."""
        for member, probe in [*self._probes.items()]:
            if probe is not None:
                probe.close()
                del self._probes[member]

    def _archive(self, member: WorkerId) -> None:
        """Replace the mapping of an ended member's words by a copy, because a mapping keeps its file open."""
        probe = self._probes.get(member)
        if probe is not None:
            probe.close()
        self._probes[member] = None
        words = self._words.get(member)
        if words is not None and not words.readonly:
            self._words[member] = memoryview(bytes(words)).cast("Q")
