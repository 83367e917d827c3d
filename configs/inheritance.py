"""Merges one configuration over another, for the YAML key `extends` and for the runs of a hyperparameter sweep."""

from collections.abc import Iterator
from typing import Any

from gosgd.configs.yaml_document import Document
from gosgd.utils.errors import KeyPath

Settings = dict[str, Any]

_COMPONENT_KEYS = ("name", "method")
_DURATION_KEYS = ("steps", "epochs")  # mutually exclusive in `train`, so either one replaces the other


def merge_settings(base: Settings, overrides: Settings) -> Settings:
    """Recursively merge overrides into `base`. A section whose `name` or `method` changes is replaced, not merged."""
    result = dict(base)
    for key, value in overrides.items():
        base_value = result.get(key)
        if isinstance(value, dict) and isinstance(base_value, dict) and _is_same_component(base_value, value):
            if key == "train" and any(value.get(name) is not None for name in _DURATION_KEYS):
                base_value = {name: option for name, option in base_value.items() if name not in _DURATION_KEYS}
            value = merge_settings(base_value, value)
        result[key] = value
    return result


def _is_same_component(base: Settings, overrides: Settings) -> bool:
    return all(key not in overrides or overrides[key] == base.get(key) for key in _COMPONENT_KEYS)


def merge_documents(base: Document, own: Document) -> Document:
    """Merge two documents. Each key keeps the file and line that its value comes from."""
    document = Document(merge_settings(base.data, own.data))
    locations = base.places | own.places
    for path in _walk_key_paths(document.data, ()):
        document.set_location(path, locations[path])
    return document


def _walk_key_paths(value: Any, path: KeyPath) -> Iterator[KeyPath]:
    yield path
    if isinstance(value, dict | list):
        for key, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _walk_key_paths(child, (*path, key))
