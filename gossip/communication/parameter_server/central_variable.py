"""The parameter server's copy of the model (the central weights), kept in shared memory and updated atomically."""

from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.shm_directory import map_file
from gosgd.gossip.communication.transports.slot_storage import map_tensor
from gosgd.utils.atomic_files import write_atomically

_ACTIVE_BITS, _NUMEL, _NUM_PARAMETERS, _START_VERSION, _FINGERPRINT, _DTYPE, _HEADER_SIZE = range(7)
_DTYPES = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
_WORD_BYTES = 8
_ALIGNMENT = 64


class Snapshot(NamedTuple):
    """A snapshot of the central weights."""

    vector: Tensor  # flat parameters, followed by the averaged module buffers
    parameters: int  # number of leading elements of `vector` that are parameters
    version: int  # number of updates and fetches served so far, including earlier runs
    fingerprint: int
    job_step: int = 0  # global step at the time of the snapshot
    unfinished: int = 0  # 1 unless all workers had saved their checkpoints, sent their last updates and left


class CentralVariable:
    """The central weights, stored in a shared-memory file that outlives the server process.

    The weights and the table of applied requests are double-buffered. An update writes the inactive copies, then
    activates both with one atomic store. If the server is killed during an update, the previous state is intact.

    The file starts with these 64-bit words:

        header    [_HEADER_SIZE]   indices of the active vector and record, and metadata of the weights
        has_left  [ranks]          1 for each worker that has left the job
        records   [2, 2, ranks]    each rank's last request id, and the sequence number of the resulting operation

    Attributes:
        model: (number of elements, model fingerprint).
        parameters: number of leading elements that are parameters rather than buffers.
    """

    def __init__(self, mapped_file: Any, ranks: int) -> None:
        metadata = memoryview(mapped_file)[: _WORD_BYTES * _num_metadata_words(ranks)].cast("Q")
        self._header, self.has_left = metadata[:_HEADER_SIZE], metadata[_HEADER_SIZE : _HEADER_SIZE + ranks]
        record0_start, record1_start = _HEADER_SIZE + ranks, _HEADER_SIZE + 3 * ranks
        self._request_records, self._num_ranks = (
            (metadata[record0_start:record1_start], metadata[record1_start:]),
            ranks,
        )
        numel, dtype = self._header[_NUMEL], _DTYPES[self._header[_DTYPE]]
        self._vectors = [
            torch.frombuffer(
                mapped_file, dtype=dtype, count=numel, offset=_vector_offset(numel * dtype.itemsize, ranks, n)
            )
            for n in (0, 1)
        ]
        self.parameters, self.model = self._header[_NUM_PARAMETERS], (numel, self._header[_FINGERPRINT])

    @classmethod
    def create(cls, path: Path, start: Snapshot, ranks: int) -> CentralVariable:
        """Create the file atomically. Raises `UserError` if shared memory is too small."""
        vector = start.vector

        def write(temp_path: Path) -> CentralVariable:
            temp_path.unlink()  # `map_file` reserves the memory only for a new file
            mapped_file = map_file(temp_path, file_bytes(vector.nbytes, ranks), create=True)
            header = memoryview(mapped_file)[: _WORD_BYTES * _HEADER_SIZE].cast("Q")
            header[_NUMEL], header[_NUM_PARAMETERS], header[_START_VERSION] = (
                len(vector),
                start.parameters,
                start.version,
            )
            header[_FINGERPRINT], header[_DTYPE] = start.fingerprint, _DTYPES.index(vector.dtype)
            variable = cls(mapped_file, ranks)
            variable.vector.copy_(vector)
            return variable

        for temp_path in path.parent.glob(f".{path.name}.*"):  # left by a server that was killed while writing
            temp_path.unlink()
        return write_atomically(path, write, flush=False, create_folder=False)

    @classmethod
    def open(cls, path: Path, ranks: int) -> CentralVariable | None:
        """Open the file left by a previous server process, or return None if there is none."""
        try:
            return cls(map_file(path, path.stat().st_size), ranks)
        except FileNotFoundError:
            return None

    @property
    def vector(self) -> Tensor:
        """The current central weights, shape [D]."""
        return self._vectors[self._header[_ACTIVE_BITS] >> 1]

    @property
    def _next_vector(self) -> Tensor:
        """The inactive half of the double buffer. Updates write the new weights here before committing them."""
        return self._vectors[1 - (self._header[_ACTIVE_BITS] >> 1)]

    @property
    def _active_record(self) -> memoryview:
        return self._request_records[self._header[_ACTIVE_BITS] & 1]

    @property
    def moves(self) -> int:
        """Number of operations (updates and fetches) that the server has applied in this job."""
        return int(max(self._active_record[self._num_ranks :]))

    @property
    def version(self) -> int:
        """Number of operations (updates and fetches) applied so far, including earlier runs."""
        return self._header[_START_VERSION] + self.moves

    def snapshot(self) -> Snapshot:
        return Snapshot(self.vector.clone(), self.parameters, self.version, self.model[1])

    def last(self, rank: int) -> tuple[int, int]:
        """Return the id of a rank's last applied request, and its position among the requests of all ranks."""
        return self._active_record[rank], self._active_record[self._num_ranks + rank]

    def elastic(self, buffer: Tensor, alpha: float, rank: int, request: int) -> int:
        """EASGD update: buffer -= center; center += alpha * buffer. Returns the count of updates and fetches so far."""
        torch.add(self.vector, buffer.sub_(self.vector), alpha=alpha, out=self._next_vector)
        return self._commit(rank, request, changed=True)

    def flush(self, buffer: Tensor, share: float, rank: int, request: int, server_lr: float = 1.0) -> int:
        """Apply a worker's Downpour update, and return the count of updates and fetches so far.

        The parameter part of `buffer`, times `server_lr`, is added to the server's parameters. The rest (BatchNorm
        statistics, for example) is blended in with the interpolation weight `share`.
        """
        num_parameters, old_weights, new_weights = self.parameters, self.vector, self._next_vector
        torch.add(
            old_weights[:num_parameters], buffer[:num_parameters], alpha=server_lr, out=new_weights[:num_parameters]
        )
        torch.lerp(old_weights[num_parameters:], buffer[num_parameters:], share, out=new_weights[num_parameters:])
        return self._commit(rank, request, changed=True)

    def fetch(self, buffer: Tensor, rank: int, request: int) -> int:
        """Copy the server's weights into `buffer`, and return the count of updates and fetches so far."""
        buffer.copy_(self.vector)
        return self._commit(rank, request, changed=False)

    def _commit(self, rank: int, request_id: int, changed: bool) -> int:
        """Mark a request as applied and, if `changed`, switch to the updated weights, both in one atomic store."""
        active_bits, op_number = self._header[_ACTIVE_BITS], self.moves + 1
        record = self._request_records[1 - (active_bits & 1)]
        record[:] = self._active_record
        record[rank], record[self._num_ranks + rank] = request_id, op_number
        self._header[_ACTIVE_BITS] = active_bits ^ (0b11 if changed else 0b01)
        return op_number


def file_bytes(vector: int, ranks: int) -> int:
    return _vector_offset(vector, ranks, 2)


def _num_metadata_words(ranks: int) -> int:
    return _HEADER_SIZE + 5 * ranks


def _vector_offset(vector_bytes: int, ranks: int, index: int) -> int:
    return _align_up(_WORD_BYTES * _num_metadata_words(ranks)) + index * _align_up(vector_bytes)


def _align_up(count: int) -> int:
    return -(-count // _ALIGNMENT) * _ALIGNMENT


def map_vector(path: Path, dimension: int, dtype: torch.dtype) -> Tensor:
    """Memory-map a file as a 1-D tensor, creating the file unless it already exists with the right size."""
    is_reusable = path.exists() and path.stat().st_size == dimension * dtype.itemsize
    if not is_reusable:
        path.unlink(missing_ok=True)
    return map_tensor(path, dimension, dtype, create=not is_reusable)
