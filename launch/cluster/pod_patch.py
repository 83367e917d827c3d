"""`--pod-patch`: merges cluster-specific settings into the pod templates of a manifest."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import yaml

from gosgd.utils.errors import UserError

_EXAMPLE_PATCH = "{spec: {nodeSelector: {pool: gpu}}}"


def read_patch(given: str) -> dict[str, Any]:
    """Parse a pod template patch (a mapping with `metadata` or `spec`) from a YAML file or inline YAML."""
    is_file = os.path.exists(given)  # noqa: PTH110 (pathlib raises an error for a long text)
    try:
        patch = yaml.safe_load(Path(given).read_bytes() if is_file else given)
    except yaml.YAMLError as error:
        raise UserError(f"--pod-patch: got {given!r}, expected valid YAML: {' '.join(str(error).split())}") from None
    if not isinstance(patch, dict):
        raise UserError(
            f"--pod-patch: got {given!r}, expected an existing YAML file or a text such as '{_EXAMPLE_PATCH}'"
        )
    for key, value in patch.items():
        if key not in ("metadata", "spec") or not isinstance(value, dict):
            raise UserError(
                f"--pod-patch: got {key}: {value}, expected the mappings metadata and spec as the only top-level keys,"
                f" as in {_EXAMPLE_PATCH}"
            )
    return patch


def apply_patch(template: dict[str, Any], patch: dict[str, Any]) -> dict[str, Any]:
    """Apply a patch to a pod template. Raise `UserError` for a type mismatch or a new container without an image."""
    result: dict[str, Any] = _merge(template, patch, "")
    for container in result["spec"].get("containers", [{}]):
        if "image" not in container:
            raise UserError(
                f"--pod-patch: the new container {container.get('name')} has no image; add `image`, or omit the name"
                " to change the training container"
            )
    return result


def _merge(base: Any, patch: Any, path: str) -> Any:
    """Merge `patch` into `base` recursively. A null value deletes its key, and scalars are replaced."""
    if not isinstance(base, dict | list):
        return patch
    if not isinstance(patch, type(base)):
        expected = "a mapping" if isinstance(base, dict) else "a list"
        raise UserError(f"--pod-patch: {path[1:]}: got {patch!r}, expected {expected}")
    if isinstance(patch, list):
        return _merge_list(list(base), patch, path)
    merged = dict(base)
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = _merge(merged.get(key), value, f"{path}.{key}")
    return merged


def _merge_list(entries: list[Any], patch: list[Any], path: str) -> list[Any]:
    """Merge list entries by name and append new entries. A list of scalars, such as a command, is replaced."""
    if not all(isinstance(entry, dict) for entry in entries):
        return patch
    key = "mountPath" if path.endswith(".volumeMounts") else "name"  # a volume can be mounted twice
    for entry in patch:
        if not isinstance(entry, dict):
            raise UserError(f"--pod-patch: {path[1:]}: got the entry {entry!r}, expected a mapping")
        names = [existing.get(key) for existing in entries]
        # The training container comes first, and its name depends on --kind.
        name = entry.get(key, names[0] if path == ".spec.containers" else None)
        if name is not None and name in names:
            index = names.index(name)
            entries[index] = _merge(entries[index], entry, path)
        else:
            entries.append(entry)
    return entries
