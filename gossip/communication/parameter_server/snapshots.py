"""On-disk snapshots of the central weights, for resuming a job.

A snapshot is a checksummed file, `version-V.safetensors`, where V counts the server's updates and fetches. The newest
two are kept. The legacy format 1, which is still readable, splits the weights across `part-I-of-N` directories.
"""

import contextlib
import json
import logging
import re
import zlib
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from gosgd.gossip.communication.parameter_server.central_variable import Snapshot
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import SNAPSHOT, NewerFormatError
from gosgd.utils.guarded_folders import check_folder_of

_log = logging.getLogger("gosgd")
_FILE_NAME_PATTERN = re.compile(r"version-(\d+)\.safetensors")
_FIRST_PART_PATTERN = re.compile(r"part-0-of-([1-9]\d{0,3})")
MAX_SNAPSHOTS = 2


def write(folder: Path, snapshot: Snapshot) -> None:
    """Write a snapshot and remove the oldest ones. A failure is only logged."""
    metadata = {name: str(value) for name, value in snapshot._asdict().items() if name != "vector"}
    metadata |= {"format": SNAPSHOT.label, "checksum": _checksum(snapshot.vector)}
    path = folder / f"version-{snapshot.version:012d}.safetensors"
    try:
        check_folder_of(path)
        for temp_path in folder.glob(".version-*"):  # left by a server that was killed while writing
            temp_path.unlink(missing_ok=True)
        write_atomically(path, lambda temp_path: save_file({"vector": snapshot.vector}, str(temp_path), metadata))
    except (OSError, SafetensorError) as error:
        _log.warning("parameter server: could not write the snapshot after %d updates: %s", snapshot.version, error)
        return
    # Prune by modification time rather than version, because a job may have resumed from an older version. Always keep
    # the new file, in case the system clock was set back.
    older_paths = [other for _, other in _list_snapshots(folder) if other != path]
    for old_path in sorted(older_paths, key=lambda other: other.stat().st_mtime_ns)[: 1 - MAX_SNAPSHOTS]:
        old_path.unlink(missing_ok=True)


def replace_fingerprint(folder: Path, earlier: int, current: int) -> None:
    """Give the snapshots with the fingerprint of an earlier release the current one. Workers may do so concurrently."""
    for _, path in _list_snapshots(folder) if earlier != current else ():
        with contextlib.suppress(OSError, SafetensorError), safe_open(path, framework="pt") as file:
            if (metadata := file.metadata() or {}).get("fingerprint") == str(earlier):
                save = partial(save_file, {"vector": file.get_tensor("vector")})
                write_atomically(path, partial(save, metadata=metadata | {"fingerprint": str(current)}))


def remove_unfinished(folder: Path, after_step: int) -> None:
    """Remove the snapshots after a global step that no worker's checkpoint matches. Workers may do so concurrently."""
    for _, path in _list_snapshots(folder):
        if _read_number(path, "unfinished") and _read_number(path, "job_step") > after_step:
            path.unlink(missing_ok=True)


def newest_step(folder: Path) -> int:
    """Return the highest global step of any snapshot, without reading its weights."""
    return max((_read_number(path, "job_step") for _, path in _list_snapshots(folder)), default=0)


def _read_number(path: Path, name: str) -> int:
    with contextlib.suppress(OSError, SafetensorError, ValueError), safe_open(path, framework="pt") as file:
        return int((file.metadata() or {}).get(name, 0))
    return 0


def check_versions(folder: Path) -> None:
    """Raise `NewerFormatError` if a newer gosgd release wrote any snapshot in this directory."""
    for path in sorted(folder.glob("**/version-*.safetensors")):
        try:
            with safe_open(path, framework="pt") as file:
                SNAPSHOT.check_label(path, (file.metadata() or {}).get("format"))
        except NewerFormatError:
            raise
        except OSError, SafetensorError, UserError:  # damaged files are logged later, when they are loaded
            continue


def load_newest(folder: Path, dimension: int, fingerprint: int) -> Snapshot | None:
    """Load the newest snapshot of this model, or return None. Corrupt files are logged and skipped.

    Raises:
        NewerFormatError: any snapshot has a newer format. Ignoring that file would let `write` delete it.
    """
    check_versions(folder)
    if _list_snapshots(folder):  # single-file snapshots are always newer than those in the legacy multi-file format
        return _load_newest_file(folder, dimension, fingerprint)
    candidates = []
    for path in sorted(folder.glob("part-*")):
        if match := _FIRST_PART_PATTERN.fullmatch(path.name):
            candidates.append(_concatenate_parts(folder, int(match[1]), dimension, fingerprint))
    return max(filter(None, candidates), key=lambda snapshot: snapshot.version, default=None)


def _concatenate_parts(folder: Path, num_parts: int, numel: int, fingerprint: int) -> Snapshot | None:
    """Load a legacy snapshot by concatenating the newest file of each `part-I-of-N` directory, or return None."""
    parts = []
    for index in range(num_parts):
        part = _load_newest_file(folder / f"part-{index}-of-{num_parts}", numel, fingerprint)
        if part is None:
            _log.warning(
                "skipping the parameter server snapshot in %s: part %d of %d is missing or unusable",
                folder,
                index,
                num_parts,
            )
            return None
        parts.append(part)
    vector = torch.cat([part.vector for part in parts])
    parameters = sum(part.parameters for part in parts)
    return Snapshot(vector, parameters, min(part.version for part in parts), fingerprint)


def _load_newest_file(folder: Path, numel: int, fingerprint: int) -> Snapshot | None:
    for version, path in _list_snapshots(folder):
        try:
            snapshot, total_numel = _read(path)
            if (total_numel, snapshot.fingerprint) != (numel, fingerprint):
                raise UserError("the snapshot belongs to a different model")
            if snapshot.version != version:
                raise UserError(f"it holds version {snapshot.version}")
        except Exception as error:  # a corrupt file can raise any exception type
            _log.warning("snapshot %s is skipped: %s", path, str(error).partition("\n")[0])
            continue
        return snapshot
    return None


def _read(path: Path) -> tuple[Snapshot, int]:
    """Return a file's snapshot and the whole model's element count. A legacy file may hold only part of the model."""
    with safe_open(path, framework="pt") as file:
        metadata: dict[str, Any] = file.metadata() or {}
        format_version = SNAPSHOT.check_label(path, metadata.get("format"))
        vector: Tensor = file.get_tensor("vector")
    if metadata.get("checksum") != _checksum(vector):
        raise UserError("its checksum is wrong")
    if format_version == 1:
        numel, fingerprint = json.loads(metadata["model"])
        return Snapshot(vector, int(metadata["weights"]), int(metadata["version"]), fingerprint), numel
    int_fields = (
        int(metadata.get(name, 0)) for name in ("parameters", "version", "fingerprint", "job_step", "unfinished")
    )
    return Snapshot(vector, *int_fields), len(vector)


def _list_snapshots(folder: Path) -> list[tuple[int, Path]]:
    """Return (version, path) for each snapshot file, highest version first."""
    if not folder.is_dir():
        return []
    matches = [(_FILE_NAME_PATTERN.fullmatch(path.name), path) for path in folder.iterdir()]
    return sorted(((int(match[1]), path) for match, path in matches if match), reverse=True)


def _checksum(vector: Tensor) -> str:
    return f"{zlib.crc32(vector.contiguous().view(torch.uint8).numpy().data):08x}"
