"""Stores the journals of all ranks as board records. Journals from other hosts must be fetched before reading.

Each frame is first written to a ring buffer of *recent* records, together with the entries that are kept only for the
last steps. Older frames are appended to the *tail* record in compressed blocks. Once the tail is large enough for the
board to move it to disk, it becomes an immutable *segment*.
"""

import functools
import hashlib
import itertools
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.journal.frames import OPEN, Frame, bytes_of, decode, from_blocks, to_block
from gosgd.extras.run.ranks.board import LARGE_BYTES, Board
from gosgd.extras.run.ranks.journal_names import ALL_JOURNALS, FAILED, SEGMENT, is_versioned, journal_prefix
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import JOURNAL, KEY

_RECENT_FRAMES = 96
"""The size of the ring buffer. It must cover the batches that loaders prefetch, at two frames per step."""
_BLOCK_FRAMES = 64
_HELD_FRAMES = 6


class Store:
    """Reads and writes the board records of one rank's journal. Only that rank may write them.

    Only the segments grow with training, so their total size, `segment_bytes`, measures the journal's growth.
    """

    def __init__(self, board: Board, rank: int) -> None:
        self._board = board
        self._prefix = journal_prefix(rank)
        self._segments = self._held = self.segment_bytes = 0
        self._tail = b""
        self._block: list[bytes] = []

    # ---- reading

    def _read(self, name: str) -> bytes:
        return bytes(self._board.get(f"{self._prefix}{name}") or b"")

    def _recent(self, number: int) -> list[Frame]:
        """Return a cut's frame of passing entries, then its lasting frame unless that was too large for the ring."""
        return list(decode(self._read(f"recent-{number % _RECENT_FRAMES}")))

    def frames(self) -> Iterator[Frame | None]:
        """Yield the lasting frames in order, and None whenever the next frame has not been written yet."""
        number = segments = 0
        while True:
            before = number
            if segment := self._read(f"{SEGMENT}{segments}"):
                found, segments = from_blocks(segment), segments + 1
            elif (recent := self._recent(number)[1:]) and recent[0].number == number:
                found = iter(recent)
            else:
                found = from_blocks(self._read("tail"))
            for frame in found:
                if frame.number == number:
                    number += 1
                    yield frame
            if number == before and not segment:
                yield None

    def passing(self) -> list[Frame]:
        """Return the frames of passing entries, which exist only for the last steps, oldest first."""
        return sorted(frame for slot in range(_RECENT_FRAMES) for frame in self._recent(slot)[:1])

    def held(self) -> list[Frame]:
        """Return the frames of held entries, which exist only for the last few cuts, oldest first."""
        return sorted(frame for slot in range(_HELD_FRAMES) for frame in decode(self._read(f"held-{slot}")))

    def end(self) -> int:
        """Return the tick of the last cut, or `OPEN` if there has been none or the journal has failed."""
        if self.has_failed():
            return OPEN
        return next((frame.tick for frame in reversed(self.passing()) if frame.tick != OPEN), OPEN)

    def has_failed(self) -> bool:
        return self._board.has(self._prefix + FAILED)

    # ---- writing

    def mark_failed(self) -> None:
        """Prevent restarts and checkpoints from using this journal, and free its shared memory for other records."""
        self._board.put(self._prefix + FAILED)
        for name in self._board.names():
            if name.startswith(self._prefix) and is_versioned(name):
                self._board.remove(name)

    def continue_writing(self) -> int:
        """Find where the rank's earlier processes stopped writing, and return the number of the next frame."""
        self._segments = next(n for n in itertools.count() if not self._board.has(f"{self._prefix}{SEGMENT}{n}"))
        self.segment_bytes = sum(self._board.size(f"{self._prefix}{SEGMENT}{n}") for n in range(self._segments))
        last_segment = self._read(f"{SEGMENT}{self._segments - 1}")
        number = max((frame.number + 1 for frame in from_blocks(last_segment)), default=0)
        tail = self._read("tail")
        if (in_tail := max((frame.number + 1 for frame in from_blocks(tail)), default=0)) > number:
            self._tail, number = tail, in_tail
        while (recent := self._recent(number)[1:]) and recent[0].number == number:
            self._block.append(recent[0].encode())
            number += 1
        slots = [(next(decode(self._read(f"held-{slot}")), None), slot) for slot in range(_HELD_FRAMES)]
        self._held = 1 + max(((frame.number, slot) for frame, slot in slots if frame), default=(0, -1))[1]
        return number

    def write(self, frame: Frame, passing: Frame, held: Frame | None) -> None:
        """Write one flush atomically: `frame` is kept forever, `passing` for recent steps, `held` for the last few."""
        board, encoded = self._board, frame.encode()
        board.check_room(len(passing.data) + (0 if held is None else len(held.data)))
        if held is not None:
            board.replace(f"{self._prefix}held-{self._held % _HELD_FRAMES}", held.encode())
            self._held += 1
        self._block.append(encoded)
        is_large = len(encoded) > LARGE_BYTES
        if is_large or len(self._block) >= _BLOCK_FRAMES:
            self._tail += to_block(b"".join(self._block))
            self._block = []
            if len(self._tail) > LARGE_BYTES:
                board.put(f"{self._prefix}{SEGMENT}{self._segments}", self._tail)
                self.segment_bytes += len(self._tail)
                self._segments, self._tail = self._segments + 1, b""
            board.replace(f"{self._prefix}tail", self._tail)
        recent = passing.encode() + (b"" if is_large else encoded)
        board.replace(f"{self._prefix}recent-{frame.number % _RECENT_FRAMES}", recent)


# ---- journals in checkpoints


class Archive:
    """Copies the journals to and from checkpoints. Segments are immutable, so each is stored in a separate file."""

    def __init__(self, board: Board, folder: Path) -> None:
        self._board = board
        self._folder = folder
        self._files: dict[str, str] = {}

    def collect(self) -> dict[str, Any] | None:
        """Return all journals for a checkpoint, or None if any has failed. Call `write_segments` before saving."""
        board = self._board
        if any(name.startswith(ALL_JOURNALS) and name.endswith(FAILED) for name in board.names()):
            return None
        board.fetch(ALL_JOURNALS)
        changing = {
            name: board.get(name) for name in board.names() if name.startswith(ALL_JOURNALS) and SEGMENT not in name
        }
        records = {name: torch.frombuffer(data, dtype=torch.uint8) for name, data in changing.items() if data}
        board.fetch(ALL_JOURNALS)  # a tail may have become a segment in the meantime
        for name in board.names():
            if name.startswith(ALL_JOURNALS) and SEGMENT in name and name not in self._files:
                self._files[name] = _name_of(self._content_of(name))
        return {KEY: JOURNAL.version, "records": records, "segments": dict(self._files)}

    def _content_of(self, name: str) -> bytes:
        return f"{JOURNAL.label}\n".encode() + (self._board.get(name) or b"")

    def write_segments(self, journals: Mapping[str, Any]) -> None:
        """Write the segment files that a result of `collect` refers to, unless they exist.

        Files are named by a hash of their content, so they never overwrite a segment of another checkpoint.
        """
        for name, file in journals.get("segments", {}).items():
            if not (self._folder / file).exists():
                write_atomically(self._folder / file, functools.partial(Path.write_bytes, data=self._content_of(name)))

    def restore(self, journals: Mapping[str, Any], checkpoint: Path, rank: int) -> None:
        """Put the journal of `rank` on the board. `journals` is the result of `collect` stored in `checkpoint`.

        Raise `UserError` for a missing or damaged segment, and `NewerFormatError` for journals of a newer release.
        """
        JOURNAL.check_object(checkpoint, journals)
        self._files |= journals["segments"]
        prefix = journal_prefix(rank)
        for name, file in journals["segments"].items():
            if name.startswith(prefix) and not self._board.has(name):
                path = self._folder / Path(file).name
                data = path.read_bytes() if path.is_file() else b""
                if _name_of(data) != file:
                    raise UserError(
                        f"{path} is missing or damaged, expected the recovery log segment that {checkpoint} refers to;"
                        " restore the file, or start a new run"
                    )
                self._board.put(name, data.partition(b"\n")[2])
        records: Mapping[str, Tensor] = journals["records"]
        for name, record in records.items():
            if name.startswith(prefix):
                self._board.replace(name, bytes_of(record))


def _name_of(segment: bytes) -> str:
    return f"{hashlib.sha256(segment).hexdigest()[:32]}.segment"
