"""Overrides of a configuration on the command line: `a.b.c=value`."""

from typing import Any

from pydantic import BaseModel

from gosgd.configs.component_registry import Registry
from gosgd.configs.error_messages import child_annotation
from gosgd.configs.yaml_document import Document, parse
from gosgd.utils.errors import ConfigError, KeyPath, clip, describe, dotted
from gosgd.utils.secret_options import mask_secrets


def apply_override(document: Document, text: str, schema: type[BaseModel]) -> None:
    """Apply an `a.b.c=value` override to a document in place, creating missing sections.

    Switching components (`exchange.method=none`) removes the file's options that the new component does not accept.
    Mutually exclusive options are removed too: `train.steps=100` removes `train.epochs`.

    Args:
        text: `key=value` with a YAML value. A number in the key is a list index, as in `regularizers.0.weight=1e-4`.
            An index equal to the list's length appends an entry.

    Raises:
        ConfigError: `text` is not `key=value`, or does not match the structure of the document.
    """
    location = f"override {clip(mask_secrets(text), 80)!r}"
    key, separator, value = text.partition("=")
    key_parts = key.strip().split(".")
    if not separator or not all(key_parts):
        raise ConfigError(f"{location}: expected KEY=VALUE, such as optimizer.lr=0.01")
    section: Any = document.data
    path: KeyPath = ()
    annotation, registry = options_class(schema, None, section), None
    for part, next_part in zip(key_parts, [*key_parts[1:], None], strict=True):
        item_key = (
            part if isinstance(section, dict) else _parse_list_index(section, part, f"{location}: {dotted(path)}")
        )
        path = (*path, item_key)
        if next_part is None:
            break
        child = section.get(item_key) if isinstance(section, dict) else (section[item_key:] or [None])[0]
        if child is not None and hasattr(annotation, "long_form"):
            child = section[item_key] = annotation.long_form(part, child)
        if child is None:
            child = [] if next_part == "0" else {}
            _set_item(section, item_key, child)
            document.set_location(path, location)
        if not isinstance(child, dict | list):
            raise ConfigError(f"{location}: {dotted(path)}: got {describe(child, kind=True)}, expected a section")
        section = child
        annotation, registry = child_annotation(annotation, part)
        annotation = options_class(annotation, registry, section)
    parsed_value = parse(value, lambda _: location, path)
    if " #" in value and isinstance(parsed_value.data, str) and "#" not in parsed_value.data:
        raise ConfigError(f"{location}: ' #' begins a comment in YAML; write {key}=\"'{value}'\"")
    if isinstance(parsed_value.data, int | float) and child_annotation(annotation, item_key)[0] is str:
        parsed_value.data = value.strip()  # keep name='42' a string, although the shell has stripped its quotes
    obsolete_options: list[str] = []
    if registry and item_key == registry.key:
        obsolete_options = _options_of_old_component(section, registry, parsed_value.data)
    elif parsed_value.data is not None and item_key in (alternatives := getattr(annotation, "alternatives", ())):
        obsolete_options = [name for name in alternatives if name != item_key and name in section]
    for option in obsolete_options:
        if not document.places.get((*path[:-1], option), location).startswith("override "):
            del section[option]
            _remove_locations(document, (*path[:-1], option))
    _remove_locations(document, path)
    for new_path in parsed_value.places:
        document.set_location(new_path, location)
    _set_item(section, item_key, parsed_value.data)


def options_class(annotation: Any, registry: Registry[Any] | None, section: Any) -> Any:
    """Return the config class for a section: looked up by its name in `registry`, or `annotation` if that is None."""
    if registry is None:
        return annotation
    name = section.get(registry.key) if isinstance(section, dict) else None
    return registry.config(name) if name in registry.names() else registry.custom


def _options_of_old_component(section: dict[str, Any], registry: Registry[Any], new_name: Any) -> list[str]:
    """Return the keys that no longer apply when an override switches, say, the optimizer to `new_name`."""
    old_name = section.get(registry.key)
    try:
        old_options, new_options = (registry.option_names(str(name)) for name in (old_name, new_name))
    except ValueError:  # validation reports the unknown name later
        return []
    if new_name != old_name and new_name in registry.names():
        configs = [registry.config(name) for name in (str(old_name), new_name) if name in registry.names()]
        if not any(
            name in getattr(config, "shares_all_with", ()) for config in configs for name in (old_name, new_name)
        ):
            new_options -= set(getattr(configs[-1], "not_inherited", ()))
            for config in configs:
                new_options -= set(getattr(config, "not_shared", ()))
    return [option for option in section if option in old_options - new_options]


def _parse_list_index(section: list[Any], part: str, error_prefix: str) -> int:
    if part.isdecimal() and part.isascii() and len(part) < 6 and int(part) <= len(section):
        return int(part)
    expected = f"an index from 0 to {len(section)} into {describe(section)} ({len(section)} appends)"
    raise ConfigError(f"{error_prefix}: got {describe(part)}, expected {expected}")


def _set_item(section: Any, item_key: str | int, value: Any) -> None:
    if isinstance(section, list) and item_key == len(section):
        section.append(value)
    else:
        section[item_key] = value


def _remove_locations(document: Document, path: KeyPath) -> None:
    """Remove the recorded source locations of a key and its descendants."""
    for key_path in [key_path for key_path in document.places if key_path[: len(path)] == path]:
        del document.places[key_path]
