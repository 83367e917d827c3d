"""Checkpoint format: a safetensors file whose header holds `CheckpointMetadata` and the state dict's nesting.

Reading a checkpoint never executes code.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import stat
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor

from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.state_tree import from_tree, to_tree
from gosgd.trainers.checkpoints.tensor_file import CHECKSUM_SLICE, HEADER_PREFIX, MAX_HEADER_BYTES, TensorFile, Writers
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import CHECKPOINT, NewerFormatError


@dataclass(frozen=True)
class CheckpointMetadata:
    """Metadata in the header of a checkpoint file.

    Attributes:
        step: number of local steps.
        worker: rank of the worker that wrote the checkpoint.
        workers: number of workers in its job.
        incarnation: number of restarts of the worker.
        job: number of times that the run had been resumed before this job.
        method: name of the exchange method.
        optimizer: name of the optimizer.
        fingerprint: hash of the layout of the weight vector.
        dimension: length of the weight vector.
        packages: versions of the libraries.
        job_step: global step; 0 in older files.
        weights_step: global step up to which the weights include the other workers' updates. It lags `job_step` if
            the worker was suspended or is very slow; 0 in older files.
    """

    step: int
    worker: int
    workers: int
    incarnation: int
    job: int
    method: str
    optimizer: str
    fingerprint: int
    dimension: int
    packages: dict[str, str]
    job_step: int = 0
    weights_step: int = 0


def to_tensor_file(
    checkpoint_info: CheckpointMetadata, state: dict[str, Any], writers: Writers | None = None, copy: bool = False
) -> TensorFile:
    """Convert a worker's state to a `TensorFile` that is ready to be written.

    Args:
        state: nested dictionaries, lists and tuples of tensors and plain values; `vector` contains the weights [D].
        writers: the worker's processes, each of which holds a shard of the state.
        copy: copy the tensors to the CPU, so that training can continue while the file is written.

    Raises:
        UserError: the state contains a value of an unsupported type.
    """
    tree, tensors = to_tree(state)
    metadata = {
        name: value if isinstance(value, str) else json.dumps(value) for name, value in asdict(checkpoint_info).items()
    }
    return TensorFile(tensors, metadata | {"format": CHECKPOINT.label, "tree": json.dumps(tree)}, writers, copy)


def read_metadata(path: Path) -> CheckpointMetadata:
    """Read a checkpoint's metadata without verifying its checksum.

    Raises:
        UserError: the file is not a checkpoint, or its header is damaged.
        NewerFormatError: a later release wrote it.
    """
    with _wrap_read_errors(path):
        return _parse_metadata(_read_header(path)[1])


def read(path: Path, shard: Shard | None = None, verifies: bool = True) -> tuple[CheckpointMetadata, dict[str, Any]]:
    """Verify a checkpoint's checksum and return its metadata and state, with tensors on the CPU.

    The tensors are memory-mapped to avoid an intermediate copy. Clone any tensor that you keep, because the mapping
    becomes invalid if another host deletes the file.

    Args:
        shard: this process's shard. Only shard 0 verifies the checksum.
        verifies: pass False if the tensors are not needed, because the checksum requires reading the whole file.

    Raises:
        UserError: the file is damaged or not a checkpoint.
        NewerFormatError: a later release wrote it.
    """
    verifies = verifies and (shard is None or shard.index == 0)
    with _wrap_read_errors(path):
        header, metadata = _read_header(path)
        checkpoint_info = _parse_metadata(metadata)
        digest = hashlib.sha256(header[: 8 + CHECKSUM_SLICE.start] + b"0" * 64 + header[8 + CHECKSUM_SLICE.stop :])
        tensors = {}
        with safe_open(path, "pt") as file:
            for name in file.offset_keys():  # the checksum needs file order; tensors are stored without gaps
                tensors[name] = file.get_tensor(name)
                if verifies:
                    digest.update(tensors[name].reshape(-1).view(torch.uint8).numpy().data)
        if verifies and digest.hexdigest().encode() != header[8:][CHECKSUM_SLICE]:
            raise UserError("its checksum is wrong")
        for name, (dtype, shape) in json.loads(metadata["other_dtypes"]).items():
            tensors[name] = tensors[name].view(_parse_dtype(dtype)).reshape(shape)
        tree = metadata.get("tree") or metadata["skeleton"]  # older files use the key "skeleton"
        state = from_tree(json.loads(tree), tensors)
        vector = state.get("vector") if isinstance(state, dict) else None
        if not isinstance(vector, Tensor) or vector.shape != (checkpoint_info.dimension,):
            raise UserError(f"the file does not contain a vector of {checkpoint_info.dimension} weights")
        exchange = state.get("exchange", {})
        if "versions" in exchange:  # older files store one version per block of the central weights
            exchange["version"] = min(exchange.pop("versions"))
        return checkpoint_info, state


@contextlib.contextmanager
def _wrap_read_errors(path: Path) -> Iterator[None]:
    """Convert every exception that a damaged or forged file causes to a `UserError` with its path."""
    try:
        yield
    except NewerFormatError:
        raise
    except Exception as error:
        raise UserError(f"{path}: {str(error).partition(chr(10))[0][:300] or type(error).__name__}") from error


def _read_header(path: Path) -> tuple[bytes, dict[str, str]]:
    """Return the raw header, including its length prefix, and the parsed metadata."""
    # O_NONBLOCK: opening a named pipe would otherwise wait for a writer.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode):
            raise UserError("the path is not a regular file")
        size = file.read(8)
        length = int.from_bytes(size, "little")
        if not 0 < length <= min(status.st_size - 8, MAX_HEADER_BYTES):
            raise UserError(
                f"the file is truncated, or not a checkpoint: it has {status.st_size} bytes and declares a header of"
                f" {length} bytes"
            )
        header = file.read(length)
    metadata: dict[str, str] = json.loads(header).get("__metadata__", {})
    if "format" in metadata:  # check the version first, because a newer format may fail the other checks
        CHECKPOINT.check_label(path, metadata["format"])
    if "format" not in metadata or not header.startswith(HEADER_PREFIX):
        raise UserError("the file is not a gosgd checkpoint")
    return size + header, metadata


def _parse_metadata(metadata: dict[str, str]) -> CheckpointMetadata:
    integer_fields = ("step", "worker", "workers", "incarnation", "job", "fingerprint", "dimension")
    values = {name: json.loads(metadata[name]) for name in integer_fields}
    values |= {name: json.loads(metadata.get(name, "0")) for name in ("job_step", "weights_step")}
    packages = json.loads(metadata["packages"])
    if not all(type(value) is int and value >= 0 for value in values.values()) or not isinstance(packages, dict):
        raise UserError("the file's metadata is not that of a checkpoint")
    return CheckpointMetadata(
        **values, method=str(metadata["method"]), optimizer=str(metadata["optimizer"]), packages=packages
    )


def _parse_dtype(name: str) -> torch.dtype:
    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype):
        raise UserError(f"got dtype {name[:80]!r}, expected the name of a torch.dtype")
    return dtype
