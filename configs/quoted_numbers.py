"""Converts quoted numbers, as templates write them, for the keys that take a number but no text."""

import json
import re
import types
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

from gosgd.configs.component_registry import Registry
from gosgd.configs.error_messages import child_annotation, is_section
from gosgd.configs.overrides import options_class
from gosgd.utils.errors import describe

_NUMBER = re.compile(r"-?(0|[1-9][0-9]{0,30})(\.[0-9]+)?([eE][-+]?[0-9]+)?")


def unquote_numbers(value: Any, annotation: Any, registry: Registry[Any] | None = None) -> Any:
    """Return a copy of a document's `value`. Options of custom components have no known type, and stay as they are."""
    accepted = _accepted_types(options_class(annotation, registry, value))
    if isinstance(value, str):
        takes_only_numbers = (int in accepted or float in accepted) and str not in accepted
        return json.loads(value) if takes_only_numbers and _NUMBER.fullmatch(value) else value
    for container in accepted:
        if isinstance(value, dict) and (is_section(container) or get_origin(container) is dict):
            return {key: unquote_numbers(item, *child_annotation(container, key)) for key, item in value.items()}
        if isinstance(value, list) and get_origin(container) in (list, tuple):
            return [unquote_numbers(item, *child_annotation(container, 0)) for item in value]
    return value


def unquote_arguments(component: type[Any], options: dict[str, Any]) -> dict[str, Any]:
    """Convert the arguments of a built-in class. Raise `ValueError` if one that must be a number is not."""
    annotations = get_type_hints(component.__init__)
    converted = {key: unquote_numbers(value, annotations.get(key)) for key, value in options.items()}
    for key, value in converted.items():
        accepted = _accepted_types(annotations.get(key))
        if float in accepted and type(value) not in accepted and not hasattr(value, "__float__"):
            raise ValueError(f"got {key}={describe(value)}, expected a number")
    return converted


def _accepted_types(annotation: Any) -> list[Any]:
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _accepted_types(arguments[0])
    if origin in (Union, types.UnionType):
        return [accepted for member in arguments for accepted in _accepted_types(member)]
    if origin is Literal:
        return [type(choice) for choice in arguments if not isinstance(choice, str)]
    return [annotation]
