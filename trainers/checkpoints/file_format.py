"""Checkpoint format: a safetensors file, with the metadata and the state dict's structure as JSON in its header.

Reading a checkpoint never executes code.
"""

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
from gosgd.trainers.checkpoints.tensor_file import (
    CHECKSUM_SLICE,
    HEADER_PREFIX,
    MAX_HEADER_BYTES,
    ShardWriters,
    TensorFile,
)
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import CHECKPOINT, NewerFormatError


@dataclass(frozen=True)
class CheckpointMetadata:
    """Metadata in a checkpoint's header. `job_step` and `weights_step` are 0 in files from older releases."""

    step: int  # number of optimizer steps that this worker has taken
    worker: int  # rank of the worker that wrote the checkpoint
    workers: int  # world size
    incarnation: int  # number of times that the worker was restarted
    job: int  # number of times that the run was resumed
    method: str  # algorithm that synchronizes the workers' weights, such as "gosgd"
    optimizer: str
    fingerprint: int  # hash of the parameter layout in the flat weight vector
    dimension: int  # number of elements in the flat weight vector
    packages: dict[str, str]  # library versions by package name
    job_step: int = 0  # global step: the mean step count of all workers
    weights_step: int = 0  # `job_step` when the weights last included peers' updates; used to find the freshest file


def to_tensor_file(
    checkpoint_info: CheckpointMetadata, state: dict[str, Any], writers: ShardWriters | None = None
) -> TensorFile:
    """Convert a worker's state to a `TensorFile` that is ready to be written.

    Args:
        state: nested dicts, lists and tuples of tensors and plain values; `state["vector"]` is the flattened weights.
        writers: coordinates the FSDP2 processes that each write their shard to the file; None for a single process.

    Raises:
        UserError: the state contains a value of an unsupported type.
    """
    state_tree, tensors = to_tree(state)
    metadata = {
        name: value if isinstance(value, str) else json.dumps(value) for name, value in asdict(checkpoint_info).items()
    }
    return TensorFile(tensors, metadata | {"format": CHECKPOINT.label, "tree": json.dumps(state_tree)}, writers)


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
        shard: this process's position in its FSDP2 group. Only the group's first process verifies the checksum.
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
        state_tree = metadata.get("tree") or metadata["skeleton"]  # older files use the key "skeleton"
        state = from_tree(json.loads(state_tree), tensors)
        flat_weights = state.get("vector") if isinstance(state, dict) else None
        if not isinstance(flat_weights, Tensor) or flat_weights.shape != (checkpoint_info.dimension,):
            raise UserError(f"the file does not contain a vector of {checkpoint_info.dimension} weights")
        exchange_state = state.get("exchange", {})
        if "versions" in exchange_state:  # legacy format: a list of parameter server update counters instead of one
            exchange_state["version"] = min(exchange_state.pop("versions"))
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
        file_stat = os.fstat(file.fileno())
        if not stat.S_ISREG(file_stat.st_mode):
            raise UserError("the path is not a regular file")
        length_prefix = file.read(8)
        header_length = int.from_bytes(length_prefix, "little")
        if not 0 < header_length <= min(file_stat.st_size - 8, MAX_HEADER_BYTES):
            raise UserError(
                f"the file is truncated, or not a checkpoint: it has {file_stat.st_size} bytes and declares a header of"
                f" {header_length} bytes"
            )
        header = file.read(header_length)
    metadata: dict[str, str] = json.loads(header).get("__metadata__", {})
    if "format" in metadata:  # check the format version first, so that a newer file is not reported as damaged
        CHECKPOINT.check_label(path, metadata["format"])
    if "format" not in metadata or not header.startswith(HEADER_PREFIX):
        raise UserError("the file is not a gosgd checkpoint")
    return length_prefix + header, metadata


def _parse_metadata(metadata: dict[str, str]) -> CheckpointMetadata:
    integer_fields = ("step", "worker", "workers", "incarnation", "job", "fingerprint", "dimension")
    integers = {name: json.loads(metadata[name]) for name in integer_fields}
    integers |= {name: json.loads(metadata.get(name, "0")) for name in ("job_step", "weights_step")}
    packages = json.loads(metadata["packages"])
    if not all(type(value) is int and value >= 0 for value in integers.values()) or not isinstance(packages, dict):
        raise UserError("the file's metadata is not that of a checkpoint")
    return CheckpointMetadata(
        **integers, method=str(metadata["method"]), optimizer=str(metadata["optimizer"]), packages=packages
    )


def _parse_dtype(name: str) -> torch.dtype:
    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype):
        raise UserError(f"got dtype {name[:80]!r}, expected the name of a torch.dtype")
    return dtype
