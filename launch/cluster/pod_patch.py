"""`--pod-patch`: merges cluster-specific settings into the pod templates of a manifest."""

import os
from pathlib import Path
from typing import Any

import yaml

from gosgd.utils.errors import UserError

_EXAMPLE_PATCH = "{spec: {nodeSelector: {pool: gpu}}}"


def read_patch(given: str) -> dict[str, Any]:
    """Parse a pod template patch (a mapping with `metadata` or `spec`) from a YAML file or inline YAML."""
    is_file = os.path.exists(given)  # noqa: PTH110 (Path.exists raises "name too long" for long inline YAML)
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
    patched_template: dict[str, Any] = _merge(template, patch, "")
    for container in patched_template["spec"].get("containers", [{}]):
        if "image" not in container:
            raise UserError(
                f"--pod-patch: the new container {container.get('name')} has no image; add `image`, or omit the name"
                " to change the training container"
            )
    return patched_template


def _merge(base: Any, patch: Any, key_path: str) -> Any:
    """Merge `patch` into `base` recursively. A null value deletes its key, and scalars are replaced."""
    if not isinstance(base, dict | list):
        return patch
    if not isinstance(patch, type(base)):
        expected = "a mapping" if isinstance(base, dict) else "a list"
        raise UserError(f"--pod-patch: {key_path[1:]}: got {patch!r}, expected {expected}")
    if isinstance(patch, list):
        return _merge_list(list(base), patch, key_path)
    merged = dict(base)
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = _merge(merged.get(key), value, f"{key_path}.{key}")
    return merged


def _merge_list(entries: list[Any], patch: list[Any], key_path: str) -> list[Any]:
    """Merge list entries by name and append new entries. A list of scalars, such as a command, is replaced."""
    if not all(isinstance(entry, dict) for entry in entries):
        return patch
    merge_key = "mountPath" if key_path.endswith(".volumeMounts") else "name"  # volume mounts can share a name
    for entry in patch:
        if not isinstance(entry, dict):
            raise UserError(f"--pod-patch: {key_path[1:]}: got the entry {entry!r}, expected a mapping")
        names = [existing.get(merge_key) for existing in entries]
        # A container patch without a name applies to the first container, which runs the training.
        name = entry.get(merge_key, names[0] if key_path == ".spec.containers" else None)
        if name is not None and name in names:
            index = names.index(name)
            entries[index] = _merge(entries[index], entry, key_path)
        else:
            entries.append(entry)
    return entries
