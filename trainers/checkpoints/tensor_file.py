"""Writes safetensors files with a checksum. With FSDP2, all processes write their shards into the same file.

The header's `__metadata__` starts with the SHA-256 of the whole file, computed with the checksum field set to zeros.
"""

import hashlib
import json
import os
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor
from torch.distributed import Store

from gosgd.gossip.weights.sharded_replicas import Shard, ShardedTensorSlices, describe_shards, is_sharded
from gosgd.gossip.weights.tensor_pieces import as_integers, iter_chunks
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

HEADER_PREFIX = b'{"__metadata__":{"sha256":"'
CHECKSUM_SLICE = slice(len(HEADER_PREFIX), len(HEADER_PREFIX) + 64)
MAX_HEADER_BYTES = 64 << 20
DTYPE_CODES = {  # dtypes that are stored natively; all other dtypes are stored as raw bytes
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
    torch.complex64: "C64",
}
_CHUNK_BYTES = 1 << 20
_POLL_INTERVAL_S = 0.005


@dataclass
class ShardWriters:
    """Coordinates the FSDP2 processes that write their shards into the same file. The default is a single process.

    Args:
        store: key-value store shared by the processes, which must write the same files in the same order.
    """

    shard: Shard = field(default_factory=Shard)
    store: Store | None = None
    _file_count: int = 0

    def next_key_prefix(self) -> str:
        """Return a new prefix for the store keys through which the processes coordinate writing the next file."""
        self._file_count += 1
        return str(self._file_count)

    def publish(self, key: str, text: str) -> None:
        if self.store is not None:
            self.store.set(key, text)

    def wait_for(self, key: str) -> str:
        """Wait for a store key and return its value. No timeout is needed: if one process dies, all of them exit."""
        assert self.store is not None
        while not self.store.check([key]):  # poll, because `Store.wait` would block other threads that use the store
            time.sleep(_POLL_INTERVAL_S)
        return self.store.get(key).decode()


class TensorFile:
    """Content of a safetensors file.

    Args:
        tensors: tensors by name. Each process writes its shard of sharded tensors; shard 0 writes unsharded tensors.

    Raises:
        UserError: there are too many tensors.
    """

    def __init__(
        self,
        tensors: Mapping[str, Tensor | ShardedTensorSlices],
        metadata: Mapping[str, str],
        writers: ShardWriters | None = None,
    ) -> None:
        self._writers = writers or ShardWriters()
        self._key = self._writers.next_key_prefix()
        is_first_shard = self._writers.shard.index == 0
        header_entries = {}
        other_dtypes = {}
        self._offset_tensors: list[tuple[int, Tensor]] = []
        end = 0
        # Like safetensors, sort by decreasing element size, so that every tensor is aligned.
        for name, tensor in sorted(tensors.items(), key=lambda item: -item[1].dtype.itemsize):
            if isinstance(tensor, Tensor) and is_sharded(tensor):
                tensor = describe_shards(tensor)
            item_size, shape, dtype_code = tensor.dtype.itemsize, [*tensor.shape], DTYPE_CODES.get(tensor.dtype)
            start, end = end, end + item_size * tensor.shape.numel()
            if isinstance(tensor, ShardedTensorSlices):
                self._offset_tensors += [(start + item_size * part.start, part.tensor) for part in tensor.parts]
            elif is_first_shard:
                self._offset_tensors.append((start, tensor))
            if dtype_code is None:
                other_dtypes[name] = [str(tensor.dtype).removeprefix("torch."), shape]
                shape, dtype_code = [end - start], "U8"
            header_entries[name] = {"dtype": dtype_code, "shape": shape, "data_offsets": [start, end]}
        self.nbytes = end  # of all shards, without the header
        metadata = {**metadata, "other_dtypes": json.dumps(other_dtypes)}
        header = HEADER_PREFIX + b"0" * 64 + b'",' + json.dumps(metadata).encode()[1:]
        header += b"," + json.dumps(header_entries).encode()[1:] if header_entries else b"}"
        self._header = header + b" " * (-len(header) % 8)
        if len(self._header) > MAX_HEADER_BYTES:
            raise UserError(
                f"cannot save the checkpoint or model: got a safetensors header of {len(self._header):,} bytes,"
                f" expected at most {MAX_HEADER_BYTES:,}; the state has too many tensors or too much non-tensor data"
            )

    def copy_tensors(self) -> None:
        """Copy the tensors to the CPU, so that the originals may change before the file is written."""
        self._offset_tensors = [(start, part.detach().to("cpu", copy=True)) for start, part in self._offset_tensors]

    def write(self, path: Path) -> None:
        """Write the file atomically; returns when it is complete.

        Raises:
            OSError: the file cannot be written, for example on a full disk.
        """
        if self._writers.shard.index:
            self._write_as_follower()
            if error_message := self._writers.wait_for(f"{self._key}/end"):
                raise OSError(error_message)
            return
        error_message = ""
        try:
            write_atomically(path, self._write_as_leader)
        except BaseException as failure:
            error_message = _describe_error(failure)
            self._writers.publish(f"{self._key}/draft", "")  # unblock processes waiting for the temp file's path
            raise
        finally:
            self._writers.publish(f"{self._key}/end", error_message)

    def _write_as_leader(self, temp_path: Path) -> None:
        """On shard 0, write the header and the local tensors, wait for the other shards, then add the checksum."""
        header = memoryview(len(self._header).to_bytes(8, "little") + self._header)
        checksum = None
        if self._writers.shard.count == 1 and sum(part.nbytes for _, part in self._offset_tensors) == self.nbytes:
            checksum = _hash_in_background(chain([header], (chunk for _, chunk in self._local_chunks())))
        with temp_path.open("r+b", buffering=0) as file:
            _write_at(file.fileno(), 0, header)
            self._writers.publish(f"{self._key}/draft", f"{len(header)} {temp_path.absolute()}")
            self._write_local_tensors(file.fileno(), len(header))
            for shard_index in range(1, self._writers.shard.count):
                if error := self._writers.wait_for(f"{self._key}/written/{shard_index}"):
                    raise OSError(error)
            if checksum is None:  # only the file has all shards
                checksum = _hash_in_background(iter(partial(file.read, _CHUNK_BYTES), b""))
            os.fsync(file.fileno())  # now, so that the disk works while the hash is computed
            os.pwrite(file.fileno(), checksum.result().encode(), 8 + CHECKSUM_SLICE.start)

    def _write_as_follower(self) -> None:
        data_offset, _, temp_path = self._writers.wait_for(f"{self._key}/draft").partition(" ")
        if not temp_path:
            return
        error_message = ""
        try:
            with Path(temp_path).open("r+b", buffering=0) as file:
                self._write_local_tensors(file.fileno(), int(data_offset))
        except Exception as failure:
            error_message = _describe_error(failure)
        finally:
            self._writers.publish(f"{self._key}/written/{self._writers.shard.index}", error_message)

    def _write_local_tensors(self, fd: int, data_offset: int) -> None:
        for offset, chunk in self._local_chunks():
            _write_at(fd, data_offset + offset, chunk)

    def _local_chunks(self) -> Iterator[tuple[int, memoryview]]:
        for offset, part in self._offset_tensors:
            for chunk in iter_chunks(part):
                yield offset, _tensor_bytes(chunk)
                offset += chunk.nbytes


def _hash_in_background(chunks: Iterator[bytes | memoryview]) -> Future[str]:
    checksum: Future[str] = Future()

    def compute() -> None:
        digest = hashlib.sha256()
        try:
            for chunk in chunks:
                digest.update(chunk)
            checksum.set_result(digest.hexdigest())
        except Exception as error:
            checksum.set_exception(error)

    # Not an executor, which rejects work once the main thread has ended.
    threading.Thread(target=compute, name="gosgd-checksum", daemon=False).start()
    return checksum


def _describe_error(error: BaseException) -> str:
    return str(error) or type(error).__name__


def _write_at(fd: int, offset: int, content: memoryview) -> None:
    while len(content):
        bytes_written = os.pwrite(fd, content, offset)
        offset, content = offset + bytes_written, content[bytes_written:]


def _tensor_bytes(tensor: Tensor) -> memoryview:
    """Return a tensor's bytes in row-major order, without copying if it is a contiguous CPU tensor."""
    contiguous = as_integers(tensor).cpu().contiguous()
    return contiguous.reshape(-1).view(torch.uint8).numpy().data
