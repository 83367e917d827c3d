"""Resolves Hydra-style `${a.b}` references to other configuration keys.

This does not use OmegaConf, because text such as a prompt template may contain `${` without being a reference, and a
reference may name a key that only has its default in the schema.
"""

import copy
import json
import re
from collections import ChainMap
from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from gosgd.configs.error_messages import Problem, child_annotation, is_section
from gosgd.configs.overrides import options_class
from gosgd.configs.yaml_document import MAX_BYTES
from gosgd.utils.errors import KeyPath, describe, dotted, suggestion

_REFERENCE_PATTERN = re.compile(r"(?P<escape>\\?)\$\{(?P<key>[^${}]+)\}")
_NON_TEMPLATE_KEYS = (("name",), ("run", "dir"))
"""Keys in which a literal `${...}` is never intended, so an unresolvable reference is an error instead of a warning."""
_MAX_CHAIN_LENGTH = 50
_TOO_DEEP = (
    f"got over {_MAX_CHAIN_LENGTH} chained or nested references, which is the limit; refer to the value directly"
)
_MAX_PROBLEMS = 10
"""Resolving stops after this many errors, because each key that leads to an invalid reference repeats the work."""


def escape_references(value: Any) -> Any:
    """Recursively escape every `${...}` in the value, so that it is treated as plain text."""
    if isinstance(value, dict):
        return {key: escape_references(child) for key, child in value.items()}
    if isinstance(value, list):
        return [escape_references(child) for child in value]
    return _REFERENCE_PATTERN.sub(r"\\\g<0>", value) if isinstance(value, str) else value


class _InvalidReferenceError(Exception):
    """Raised when a `${...}` reference cannot be resolved."""


class References:
    """Resolves all `${...}` references in a document, and stores the result in `data`.

    Args:
        known: values by dotted key that the caller will set after loading, such as the number of workers.

    Attributes:
        problems: errors for invalid references. The affected keys keep their original text.
        warnings: messages about `${...}` text that could be meant either literally or as a reference to another key.
    """

    def __init__(self, data: dict[str, Any], schema: type[BaseModel], known: Mapping[str, Any]) -> None:
        self._raw_data = data
        self._schema = schema
        self._known_values = known
        self._resolved_values: dict[KeyPath, Any] = {}
        self._path_stack: list[KeyPath] = []
        self._expanded_bytes = 0
        self.problems: list[Problem] = []
        self.warnings: list[Problem] = []
        self.data: dict[str, Any] = self._resolve(data, ())

    def _resolve(self, value: Any, path: KeyPath) -> Any:
        if isinstance(value, dict):
            return {key: self._resolve(child, (*path, key)) for key, child in value.items()}
        if isinstance(value, list):
            return [self._resolve(child, (*path, index)) for index, child in enumerate(value)]
        if not isinstance(value, str) or "${" not in value or len(self.problems) >= _MAX_PROBLEMS:
            return value
        if path in self._path_stack:
            cycle = " -> ".join(map(dotted, [*self._path_stack[self._path_stack.index(path) :], path]))
            raise _InvalidReferenceError(f"got circular references ({cycle}), expected a value for one of these keys")
        if path not in self._resolved_values:
            if len(self._path_stack) >= _MAX_CHAIN_LENGTH:
                raise _InvalidReferenceError(_TOO_DEEP)
            self._resolved_values[path] = self._resolve_text(value, path)
        return self._resolved_values[path]

    def _resolve_text(self, text: str, path: KeyPath) -> Any:
        self._path_stack.append(path)
        try:
            full_match = _REFERENCE_PATTERN.fullmatch(text)
            if full_match is None or full_match["escape"] or not self._refers_to_schema_key(full_match):
                return _REFERENCE_PATTERN.sub(lambda match: self._substitute(match, path), text)
            value = self._referenced_value(full_match)
            needs_text = isinstance(value, int | float) and self._annotation_at(path) is str
            return str(value) if needs_text else copy.deepcopy(value)
        except (_InvalidReferenceError, RecursionError) as error:
            if len(self._path_stack) > 1:
                raise
            self.problems.append(Problem(path, _TOO_DEEP if isinstance(error, RecursionError) else str(error)))
            return text
        finally:
            self._path_stack.pop()

    def _refers_to_schema_key(self, match: re.Match[str]) -> bool:
        return _key_parts(match)[0] in self._schema.model_fields

    def _substitute(self, match: re.Match[str], path: KeyPath) -> str:
        """Return the replacement for a `${...}` match inside a longer string."""
        if match["escape"]:
            return match[0][1:]
        if not self._refers_to_schema_key(match):
            return self._keep_as_text(
                match, path, "refers to an unknown key", suggestion(match["key"], self._schema.model_fields)
            )
        # In an option passed to user code, ${name} may be a placeholder for that code to fill, as in a prompt template.
        may_be_placeholder = len(_key_parts(match)) == 1 and self._annotation_at(path) is Any
        if len(_key_parts(match)) == 1 and not isinstance(self._look_up_key(match)[0], str | int | float):
            return self._keep_as_text(match, path, "refers to a whole section")
        value = self._referenced_value(match)
        if isinstance(value, dict | list):
            raise _InvalidReferenceError(
                f"got {match[0]} inside a string, but it refers to {describe(value)}; expected a reference to a single"
                " value, such as a number or a string"
            )
        if may_be_placeholder:
            self.warnings.append(Problem(path, f"{match[0]} becomes {describe(value)}; to keep it, write \\{match[0]}"))
        return str(value)

    def _keep_as_text(self, match: re.Match[str], path: KeyPath, reason: str, hint: str = "") -> str:
        if path in _NON_TEMPLATE_KEYS:
            raise _InvalidReferenceError(f"got {match[0]}, which {reason}, expected a key such as ${{seed}}{hint}")
        advice = hint or f"; write \\{match[0]} if that is intended"
        self.warnings.append(Problem(path, f"{match[0]} {reason}, so it stays as text{advice}"))
        return match[0]

    def _referenced_value(self, match: re.Match[str]) -> Any:
        if (key := ".".join(_key_parts(match))) in self._known_values:
            return self._known_values[key]
        value = self._resolve(*self._look_up_key(match))
        self._expanded_bytes += len(json.dumps(value)) if self._expanded_bytes <= MAX_BYTES else 0
        if self._expanded_bytes > MAX_BYTES:
            raise _InvalidReferenceError(
                f"got ${{...}} references that expand to over {MAX_BYTES >> 20} MiB, expected less; use fewer"
                " references to large values"
            )
        return value

    def _look_up_key(self, match: re.Match[str]) -> tuple[Any, KeyPath]:
        """Look up the referenced key, and return its unresolved value (or schema default) and its path."""
        value: Any = self._raw_data
        annotation: Any = self._schema
        path: KeyPath = ()
        for part in _key_parts(match):
            if isinstance(value, str):  # a parent key may itself be a `${...}` reference, so resolve it first
                value = escape_references(self._resolve(value, path))
            entries = _children_with_defaults(value, annotation)
            if part not in entries:
                raise _InvalidReferenceError(f"got {match[0]}, expected an existing key{suggestion(part, entries)}")
            path = (*path, int(part) if isinstance(value, list) else part)
            value = entries[part]
            annotation = options_class(*child_annotation(annotation, part), value)
        return value, path

    def _annotation_at(self, path: KeyPath) -> Any:
        value: Any = self._raw_data
        annotation: Any = self._schema
        for part in path:
            value = value[part]
            annotation = options_class(*child_annotation(annotation, part), value)
        return annotation


def _key_parts(match: re.Match[str]) -> list[str]:
    return re.sub(r"\[(\d+)\]", r".\1", match["key"].strip()).split(".")


def _children_with_defaults(value: Any, annotation: Any) -> Mapping[str, Any]:
    """Return the children of a list or section by key, including schema defaults."""
    if isinstance(value, list):
        return {str(index): entry for index, entry in enumerate(value)}
    if not isinstance(value, dict):
        return {}
    fields = annotation.model_fields if is_section(annotation) else {}
    unset = {name: field for name, field in fields.items() if name not in value and not field.is_required()}
    defaults = {name: to_jsonable_python(field.get_default(call_default_factory=True)) for name, field in unset.items()}
    return ChainMap(value, defaults)  # a copy for each reference would take quadratic time
