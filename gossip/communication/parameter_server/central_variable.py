"""Central variable w~ in shared memory, and its updates."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.shm_directory import map_file
from gosgd.gossip.communication.transports.slot_storage import map_tensor
from gosgd.utils.atomic_files import write_atomically

_CURRENT, _DIMENSION, _PARAMETERS, _EARLIER, _FINGERPRINT, _DTYPE, _HEADER = range(7)
_DTYPES = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
_WORD = 8
_ALIGNED = 64


class Snapshot(NamedTuple):
    """w~ at one moment.

    Attributes:
        vector: [D], parameters first, then averaged buffers.
        parameters: number of elements that are parameters.
        version: moves made so far, including those of earlier runs.
        job_step: position of the job.
    """

    vector: Tensor
    parameters: int
    version: int
    fingerprint: int
    job_step: int = 0


class CentralVariable:
    """w~ in a file of the job directory, which outlives the server process.

    The file holds two vectors and two records, used in turn. A move writes the new vector and the new record, and then
    one aligned store makes both current. So a server that is killed during a move leaves the state before it.

    64-bit words at the beginning of the file:

        header   [_HEADER]         indices of the current vector and record; description of w~
        left     [ranks]           1 for each worker that has left the job
        records  [2, 2, ranks]     the last request of each rank, and the number of its move

    Args:
        mapped: the file, see `create` and `open`.
        ranks: number in the job.

    Attributes:
        model: elements of w~, and the fingerprint of the model.
        parameters: number of elements that are parameters.
        left: see above.
    """

    def __init__(self, mapped: Any, ranks: int) -> None:
        words = memoryview(mapped)[: _WORD * _words(ranks)].cast("Q")
        self._header, self.left = words[:_HEADER], words[_HEADER : _HEADER + ranks]
        first, second = _HEADER + ranks, _HEADER + 3 * ranks
        self._records, self._ranks = (words[first:second], words[second:]), ranks
        dimension, dtype = self._header[_DIMENSION], _DTYPES[self._header[_DTYPE]]
        self._vectors = [
            torch.frombuffer(mapped, dtype=dtype, count=dimension, offset=_offset(dimension * dtype.itemsize, ranks, n))
            for n in (0, 1)
        ]
        self.parameters, self.model = self._header[_PARAMETERS], (dimension, self._header[_FINGERPRINT])

    @classmethod
    def create(cls, path: Path, start: Snapshot, ranks: int) -> CentralVariable:
        """Create the file; it appears complete or not at all.

        Raises:
            UserError: shared memory is too small.
        """
        vector = start.vector

        def write(draft: Path) -> CentralVariable:
            draft.unlink()  # `map_file` reserves the memory only for a new file
            mapped = map_file(draft, size(vector.nbytes, ranks), create=True)
            header = memoryview(mapped)[: _WORD * _HEADER].cast("Q")
            header[_DIMENSION], header[_PARAMETERS], header[_EARLIER] = len(vector), start.parameters, start.version
            header[_FINGERPRINT], header[_DTYPE] = start.fingerprint, _DTYPES.index(vector.dtype)
            variable = cls(mapped, ranks)
            variable.vector.copy_(vector)
            return variable

        for draft in path.parent.glob(f".{path.name}.*"):  # left by a server that was killed while writing
            draft.unlink()
        return write_atomically(path, write, flush=False, create_folder=False)

    @classmethod
    def open(cls, path: Path, ranks: int) -> CentralVariable | None:
        """Open the file of an earlier server; None if there is none."""
        try:
            return cls(map_file(path, path.stat().st_size), ranks)
        except FileNotFoundError:
            return None

    @property
    def vector(self) -> Tensor:
        """w~ [D]."""
        return self._vectors[self._header[_CURRENT] >> 1]

    @property
    def _next(self) -> Tensor:
        """[D], where a move writes the new w~."""
        return self._vectors[1 - (self._header[_CURRENT] >> 1)]

    @property
    def _record(self) -> memoryview:
        return self._records[self._header[_CURRENT] & 1]

    @property
    def moves(self) -> int:
        """Moves made in this job."""
        return int(max(self._record[self._ranks :]))

    @property
    def version(self) -> int:
        """Moves made so far, including those of earlier runs."""
        return self._header[_EARLIER] + self.moves

    def snapshot(self) -> Snapshot:
        """A copy of w~."""
        return Snapshot(self.vector.clone(), self.parameters, self.version, self.model[1])

    def last(self, rank: int) -> tuple[int, int]:
        """The last request of a rank that was carried out, and the number of its move."""
        return self._record[rank], self._record[self._ranks + rank]

    def elastic(self, buffer: Tensor, alpha: float, rank: int, request: int) -> int:
        """d = buffer - w~; w~ <- w~ + alpha d; buffer <- d. Returns the number of the move, from 1."""
        torch.add(self.vector, buffer.sub_(self.vector), alpha=alpha, out=self._next)
        return self._commit(rank, request, changed=True)

    def flush(self, buffer: Tensor, share: float, rank: int, request: int) -> int:
        """w~ <- w~ + buffer for parameters, w~ <- (1 - share) w~ + share buffer for averaged buffers.

        Returns:
            The number of the move.
        """
        end, old, new = self.parameters, self.vector, self._next
        torch.add(old[:end], buffer[:end], out=new[:end])
        torch.lerp(old[end:], buffer[end:], share, out=new[end:])
        return self._commit(rank, request, changed=True)

    def fetch(self, buffer: Tensor, rank: int, request: int) -> int:
        """buffer <- w~; counts as a move. Returns its number."""
        buffer.copy_(self.vector)
        return self._commit(rank, request, changed=False)

    def _commit(self, rank: int, request: int, changed: bool) -> int:
        """Make the new record current, and the new vector if the move has `changed` w~."""
        current, number = self._header[_CURRENT], self.moves + 1
        record = self._records[1 - (current & 1)]
        record[:] = self._record
        record[rank], record[self._ranks + rank] = request, number
        self._header[_CURRENT] = current ^ (0b11 if changed else 0b01)
        return number


def size(vector: int, ranks: int) -> int:
    """Bytes of the file for a vector of `vector` bytes."""
    return _offset(vector, ranks, 2)


def _words(ranks: int) -> int:
    return _HEADER + 5 * ranks


def _offset(vector: int, ranks: int, index: int) -> int:
    return _aligned(_WORD * _words(ranks)) + index * _aligned(vector)


def _aligned(count: int) -> int:
    return -(-count // _ALIGNED) * _ALIGNED


def map_vector(path: Path, dimension: int, dtype: torch.dtype) -> Tensor:
    """A file as a vector [D] that shares its memory, created unless an earlier process did so."""
    exists = path.exists() and path.stat().st_size == dimension * dtype.itemsize
    if not exists:
        path.unlink(missing_ok=True)
    return map_tensor(path, dimension, dtype, create=not exists)
