"""Reference of all configuration keys with types, defaults and meanings.

The meaning comes from the docstring of the configuration class (Attributes or Args) or from the description of the
field.
"""

import inspect
import re
import types
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from gosgd.configs.component_registry import Registry
from gosgd.configs.schema_base import Config

_NAMES = {int: "integer", float: "number", str: "text", Path: "path", Any: "anything"}
_BOUNDS = {"ge": "≥", "gt": ">", "le": "≤", "lt": "<"}


class Key(NamedTuple):
    """Configuration key.

    Attributes:
        name: in YAML.
        kind: type of its values.
        default: as YAML; empty for a required key.
        meaning: description; may be empty.
    """

    name: str
    kind: str
    default: str
    meaning: str


def keys(config: type[BaseModel]) -> list[Key]:
    """Keys of a component or section, without the key that selects the component."""
    meanings = _meanings(config)
    found = []
    for name, field in config.model_fields.items():
        literal = get_args(field.annotation) if get_origin(field.annotation) is Literal else ()
        if name in ("name", "method") and len(literal) == 1:
            continue
        section = _section(field)
        if section is None or _optional(field):
            meaning = field.description or meanings.get(name, "")
            found.append(Key(name, kind(field), _default(field), meaning))
        if section is not None:
            found += [key._replace(name=f"{name}.{key.name}") for key in keys(section)]
    return found


def _registry(metadata: Iterable[Any]) -> Registry[Any] | None:
    return next((item for item in metadata if isinstance(item, Registry)), None)


def _optional(field: FieldInfo) -> bool:
    return type(None) in get_args(field.annotation)


def _section(field: FieldInfo) -> type[BaseModel] | None:
    """Configuration class of a field that is a section; None for values and components."""
    if _registry(field.metadata) is not None:
        return None
    choices = get_args(field.annotation) if _optional(field) else [field.annotation]
    return next((choice for choice in choices if isinstance(choice, type) and issubclass(choice, BaseModel)), None)


def kind(field: FieldInfo) -> str:
    """Description of the values that a field accepts."""
    registry = _registry(field.metadata)
    if registry is not None:
        return registry.kind
    values = _kind(field.annotation, _bounds(field.metadata))
    return re.sub(r"(,| or) null$", "", values) if field.default is None else values  # the default shows it


def _bounds(metadata: Iterable[Any]) -> list[str]:
    return [
        f"{word}{_yaml(getattr(item, name))}"
        for item in metadata
        for name, word in _BOUNDS.items()
        if getattr(item, name, None) is not None
    ]


def _kind(annotation: Any, bounds: Iterable[str] = ()) -> str:
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _kind(arguments[0], bounds)
    alternatives = list(arguments) if origin in (Union, types.UnionType) else [annotation]
    words = [_words(one) for one in alternatives if one is not type(None)]
    nullable = type(None) in alternatives
    if all(words):
        return ", ".join([*(word for choice in words for word in choice), *(["null"] if nullable else [])])
    text = " or ".join(dict.fromkeys(_single(one) for one in alternatives if one is not type(None)))
    return _bounded(text, bounds) + " or null" * nullable


def _bounded(values: str, bounds: Iterable[str]) -> str:
    return f"{values} {', '.join(bounds)}".strip()


def _words(annotation: Any) -> tuple[str, ...]:
    """Allowed words of a literal or boolean annotation; empty for other annotations."""
    if annotation is bool:
        return ("true", "false")
    return tuple(map(str, get_args(annotation))) if get_origin(annotation) is Literal else ()


def _single(annotation: Any) -> str:
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is list:
        return f"list of {_several(arguments[0])}"
    if origin is dict:
        return f"mapping from {_kind(arguments[0])} to {_several(arguments[1])}"
    if origin is Literal:
        return ", ".join(_words(annotation))
    if origin is Annotated:
        return _kind(arguments[0], _nested_bounds(arguments[1:]))
    if origin is not None and issubclass(origin, Callable):  # type: ignore[arg-type]
        return "function"
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return "section"
    return _NAMES.get(annotation, str(getattr(annotation, "__name__", annotation)))


def _several(annotation: Any) -> str:
    """Description of the members of a list or mapping."""
    metadata = get_args(annotation)[1:] if get_origin(annotation) is Annotated else ()
    if (registry := _registry(metadata)) is not None:
        return f"{registry.kind}s"
    return _bounded(re.sub(r"\b(number|integer)\b", r"\1s", _kind(annotation)), _nested_bounds(metadata))


def _nested_bounds(metadata: Iterable[Any]) -> list[str]:
    """Bounds that the `Field` of an `Annotated` type contains."""
    return [bound for item in metadata for bound in _bounds(getattr(item, "metadata", ()))]


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return ""
    value = field.get_default(call_default_factory=True)
    if isinstance(value, BaseModel):
        value = value.model_dump()
    return _yaml(value)


def _yaml(value: Any) -> str:
    match value:
        case None:
            return "null"
        case bool():
            return str(value).lower()
        case float():
            return f"{value:g}" if value != int(value) else str(int(value))
        case dict():
            return "{" + ", ".join(f"{name}: {_yaml(one)}" for name, one in value.items()) + "}"
        case list() | tuple():
            return "[" + ", ".join(map(_yaml, value)) + "]"
    return str(value)


def _meanings(config: type[BaseModel]) -> dict[str, str]:
    """Meanings of keys in the docstrings of a class and its base classes."""
    found: dict[str, str] = {}
    for ancestor in reversed(config.__mro__):
        if issubclass(ancestor, Config) and (text := inspect.getdoc(ancestor)) and "__doc__" in ancestor.__dict__:
            found |= _documented(text)
    return found


def _documented(text: str) -> dict[str, str]:
    match = re.search(r"^(?:Attributes|Args):\n((?:[ \t]+.*\n?|\n)*)", text, re.MULTILINE)
    if match is None:
        return {}
    entries = re.split(r"^ {4}(?=\w)", match[1], flags=re.MULTILINE)[1:]
    pairs = (entry.partition(":") for entry in entries)
    return {
        one.strip(): " ".join(meaning.split()) for names, _, meaning in pairs for one in names.split(",") if one.strip()
    }


def about(config: type[BaseModel]) -> str:
    """Docstring of a configuration class without its list of attributes; empty if it only repeats the name."""
    text = (inspect.getdoc(config) or "").partition("\nAttributes:")[0].partition("\nArgs:")[0].strip()
    return "" if re.fullmatch(r"Options of [^,;:.]+\.", text) else text
