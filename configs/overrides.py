"""Overrides of a configuration on the command line: `a.b.c=value`."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel

from gosgd.configs.component_registry import Registry
from gosgd.configs.error_messages import member
from gosgd.configs.yaml_document import Document, parse
from gosgd.utils.errors import ConfigError, KeyPath, clip, describe, dotted


def override(document: Document, text: str, schema: type[BaseModel]) -> None:
    """Set `a.b.c=value` in a document; missing sections are created.

    If the override selects another component (`exchange.method=none`), options in the file that the new one lacks
    are removed, and so is an option in the file that excludes the new one (`train.epochs` for `train.steps=100`).

    Args:
        document: changed in place; `document.data` is a mapping.
        text: `key=value` with a YAML value. A number in the key is a list index, as in `regularizers.0.weight=1e-4`;
            the length of the list appends an entry.
        schema: class of the document.

    Raises:
        ConfigError: `text` is not `key=value`, or does not match the structure of the document.
    """
    place = f"override {clip(text, 80)!r}"
    key, equals, value = text.partition("=")
    parts = key.strip().split(".")
    if not equals or not all(parts):
        raise ConfigError(f"{place}: expected KEY=VALUE, such as optimizer.lr=0.01")
    section: Any = document.data
    path: KeyPath = ()
    annotation, registry = options_class(schema, None, section), None
    for part, following in zip(parts, [*parts[1:], None], strict=True):
        at = part if isinstance(section, dict) else _index(section, part, f"{place}: {dotted(path)}")
        path = (*path, at)
        if following is None:
            break
        inner = section.get(at) if isinstance(section, dict) else (section[at:] or [None])[0]
        if inner is not None and hasattr(annotation, "long_form"):
            inner = section[at] = annotation.long_form(part, inner)
        if inner is None:
            inner = [] if following == "0" else {}
            _set_item(section, at, inner)
            document.set_place(path, place)
        if not isinstance(inner, dict | list):
            raise ConfigError(f"{place}: {dotted(path)}: got {describe(inner, kind=True)}, expected a section")
        section = inner
        annotation, registry = member(annotation, part)
        annotation = options_class(annotation, registry, section)
    new = parse(value, lambda _: place, path)
    if " #" in value and isinstance(new.data, str) and "#" not in new.data:
        raise ConfigError(f"{place}: ' #' begins a comment in YAML; write {key}=\"'{value}'\"")
    if isinstance(new.data, int | float) and member(annotation, at)[0] is str:
        new.data = value.strip()  # the shell has removed the quotes of name='42'
    obsolete: list[str] = []
    if registry and at == registry.key:
        obsolete = _options_of_old_component(section, registry, new.data)
    elif new.data is not None and at in (alternatives := getattr(annotation, "alternatives", ())):
        obsolete = [name for name in alternatives if name != at and name in section]
    for option in obsolete:
        if not document.places.get((*path[:-1], option), place).startswith("override "):
            del section[option]
            _remove_places(document, (*path[:-1], option))
    _remove_places(document, path)
    for new_path in new.places:
        document.set_place(new_path, place)
    _set_item(section, at, new.data)


def options_class(annotation: Any, registry: Registry[Any] | None, section: Any) -> Any:
    """Annotation of a section; if it selects a component, the class of its options."""
    if registry is None:
        return annotation
    name = section.get(registry.key) if isinstance(section, dict) else None
    return registry.config(name) if name in registry.names() else registry.custom


def _options_of_old_component(section: dict[str, Any], registry: Registry[Any], new: Any) -> list[str]:
    """Options in a section that its current component has, but not the new one."""
    old = section.get(registry.key)
    try:
        before, after = (registry.option_names(str(name)) for name in (old, new))
    except ValueError:  # an unknown component, which is reported later
        return []
    if new != old and new in registry.names():
        after -= set(getattr(registry.config(new), "not_inherited", ()))
    return [option for option in section if option in before - after]


def _index(section: list[Any], part: str, where: str) -> int:
    if part.isdecimal() and part.isascii() and len(part) < 6 and int(part) <= len(section):
        return int(part)
    expected = f"an index from 0 to {len(section)} into {describe(section)} ({len(section)} appends)"
    raise ConfigError(f"{where}: got {describe(part)}, expected {expected}")


def _set_item(section: Any, at: str | int, value: Any) -> None:
    if isinstance(section, list) and at == len(section):
        section.append(value)
    else:
        section[at] = value


def _remove_places(document: Document, path: KeyPath) -> None:
    """Remove the places of a key and of all keys below it."""
    for known in [known for known in document.places if known[: len(path)] == path]:
        del document.places[known]
