"""Snapshots of the central variable on disk, from which a later job can continue.

Each is one file, `version-V.safetensors`, with a checksum; the newest two are kept. V is the number of moves, not the
version of the format. Format 1 has one file for each part of the vector, in the folders `part-I-of-N`.
"""

from __future__ import annotations

import json
import logging
import re
import zlib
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

_log = logging.getLogger("gosgd")
_NAME = re.compile(r"version-(\d+)\.safetensors")
_FIRST_PART = re.compile(r"part-0-of-([1-9]\d{0,3})")
KEPT = 2


def write(folder: Path, snapshot: Snapshot) -> None:
    """Write a snapshot and remove the oldest ones. A failure is only logged."""
    metadata = {name: str(value) for name, value in snapshot._asdict().items() if name != "vector"}
    metadata |= {"format": SNAPSHOT.label, "checksum": _checksum(snapshot.vector)}
    path = folder / f"version-{snapshot.version:012d}.safetensors"
    for draft in folder.glob(".version-*"):  # left by a server that was killed while writing; only one server runs
        draft.unlink(missing_ok=True)
    try:
        write_atomically(path, lambda draft: save_file({"vector": snapshot.vector}, str(draft), metadata))
    except (OSError, SafetensorError) as error:
        _log.warning("parameter server: could not write the snapshot after %d updates: %s", snapshot.version, error)
        return
    # By age, not by version: a job may have continued from an earlier version. The new file stays even if the clock
    # was set back since the others were written.
    others = [other for _, other in _found(folder) if other != path]
    for old in sorted(others, key=lambda other: other.stat().st_mtime_ns)[: 1 - KEPT]:
        old.unlink(missing_ok=True)


def check_versions(folder: Path) -> None:
    """Check that no later release has written a snapshot in this folder.

    Raises:
        NewerFormatError: a snapshot has a newer format.
    """
    for path in sorted(folder.glob("**/version-*.safetensors")):
        try:
            with safe_open(path, framework="pt") as file:
                SNAPSHOT.check_label(path, (file.metadata() or {}).get("format"))
        except NewerFormatError:
            raise
        except (OSError, SafetensorError, UserError):  # `newest` reports damaged files
            continue


def newest(folder: Path, dimension: int, fingerprint: int) -> Snapshot | None:
    """The newest snapshot of this model; None if there is none. Damaged files are logged and skipped.

    Raises:
        NewerFormatError: a snapshot has a newer format. Even if it is not the newest one, `write` would remove it.
    """
    check_versions(folder)
    if _found(folder):  # a later job has written them than any of format 1, even if it has counted fewer moves
        return _newest_file(folder, dimension, fingerprint)
    found = []
    for path in sorted(folder.glob("part-*")):
        if match := _FIRST_PART.fullmatch(path.name):
            found.append(_joined_parts(folder, int(match[1]), dimension, fingerprint))
    return max(filter(None, found), key=lambda snapshot: snapshot.version, default=None)


def _joined_parts(folder: Path, count: int, dimension: int, fingerprint: int) -> Snapshot | None:
    """The snapshot of format 1 that consists of the newest file of each part. It is as old as its oldest part."""
    parts = []
    for index in range(count):
        part = _newest_file(folder / f"part-{index}-of-{count}", dimension, fingerprint)
        if part is None:
            _log.warning(
                "skipping the parameter server snapshot in %s: part %d of %d is missing or unusable",
                folder,
                index,
                count,
            )
            return None
        parts.append(part)
    vector = torch.cat([part.vector for part in parts])
    parameters = sum(part.parameters for part in parts)
    return Snapshot(vector, parameters, min(part.version for part in parts), fingerprint)


def _newest_file(folder: Path, dimension: int, fingerprint: int) -> Snapshot | None:
    for version, path in _found(folder):
        try:
            snapshot, whole_dimension = _read(path)
            if (whole_dimension, snapshot.fingerprint) != (dimension, fingerprint):
                raise UserError("the snapshot belongs to a different model")
            if snapshot.version != version:
                raise UserError(f"it holds version {snapshot.version}")
        except Exception as error:  # damaged bytes cause errors of any kind
            _log.warning("snapshot %s is skipped: %s", path, str(error).partition("\n")[0])
            continue
        return snapshot
    return None


def _read(path: Path) -> tuple[Snapshot, int]:
    """The content of a file, and the length of the whole vector, of which format 1 may hold a part."""
    with safe_open(path, framework="pt") as file:
        metadata: dict[str, Any] = file.metadata() or {}
        format_version = SNAPSHOT.check_label(path, metadata.get("format"))
        vector: Tensor = file.get_tensor("vector")
    if metadata.get("checksum") != _checksum(vector):
        raise UserError("its checksum is wrong")
    if format_version == 1:
        dimension, fingerprint = json.loads(metadata["model"])
        return Snapshot(vector, int(metadata["weights"]), int(metadata["version"]), fingerprint), dimension
    numbers = (int(metadata.get(name, 0)) for name in ("parameters", "version", "fingerprint", "job_step"))
    return Snapshot(vector, *numbers), len(vector)


def _found(folder: Path) -> list[tuple[int, Path]]:
    """(version, path), the newest first."""
    if not folder.is_dir():
        return []
    matches = [(_NAME.fullmatch(path.name), path) for path in folder.iterdir()]
    return sorted(((int(match[1]), path) for match, path in matches if match), reverse=True)


def _checksum(vector: Tensor) -> str:
    return f"{zlib.crc32(vector.contiguous().view(torch.uint8).numpy().data):08x}"
