"""Error messages for invalid configurations, built from pydantic's validation errors."""

import types
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, NamedTuple, TypeGuard, Union, get_args, get_origin

from pydantic import BaseModel, ValidationError

from gosgd.configs.component_registry import Registry
from gosgd.configs.user_code_location import is_user_error
from gosgd.utils.errors import InvalidKeyError, KeyPath, describe, dotted, one_line, suggestion

MISSING_TEXT = "got nothing"
MAX_HINTS = 50
"""Only this many validation errors get a "did you mean" hint. Hints are slow, and only the first errors are shown."""

# Describes the expected value for each pydantic error type. Placeholders are filled from the error's `ctx`.
EXPECTED_TEXTS = {
    "int_type": "an integer",
    "float_type": "a number",
    "finite_number": "a finite number",
    "bool_type": "true or false",
    "string_type": "text",
    "none_required": "null",
    "list_type": "a list",
    "tuple_type": "a list",
    "dict_type": "a mapping",
    "model_type": "a mapping",
    "greater_than": "a number > {gt}",
    "greater_than_equal": "a number >= {ge}",
    "less_than": "a number < {lt}",
    "less_than_equal": "a number <= {le}",
    "literal_error": "{expected}",
    "enum": "{expected}",
    "string_too_short": "text of at least {min_length} characters",
    "string_pattern_mismatch": "text that matches {pattern}",
    "too_short": "at least {min_length}",
    "too_long": "at most {max_length}",
}


class Problem(NamedTuple):
    """A validation error for one key: the actual value, the expected value and an optional hint."""

    path: KeyPath
    got: str  # start of the error message, such as "got an unknown key"
    expected: str = ""
    hint: str = ""

    @property
    def text(self) -> str:
        """The error message, without the file and line prefix."""
        sentence = f"{self.got}, expected {self.expected}{self.hint}" if self.expected else self.got
        return one_line(f"{dotted(self.path)}: {sentence}" if self.path else sentence)


def collect_problems(error: ValidationError, schema: type[BaseModel]) -> list[Problem]:
    """Convert a pydantic validation error to a list with one `Problem` per invalid configuration key."""
    problems_by_path: dict[KeyPath, Problem] = {}
    for details in error.errors(include_url=False):
        problem = _to_problem(details, schema, with_hint=len(problems_by_path) < MAX_HINTS)
        previous = problems_by_path.get(problem.path)
        if previous and previous.expected and problem.expected:  # two members of a union reject the same value
            expected = f"{previous.expected} or {problem.expected}"
            problem = previous._replace(expected=expected, hint=previous.hint or problem.hint)
        problems_by_path[problem.path] = problem
    # Collect the "did you mean" hints, to avoid reporting a misspelt required key as both unknown and missing.
    hints = {(path[:-1], problem.hint) for path, problem in problems_by_path.items() if problem.hint}

    def is_misspelt(path: KeyPath) -> bool:
        return (
            problems_by_path[path].got == MISSING_TEXT
            and (path[:-1], suggestion(str(path[-1]), [str(path[-1])])) in hints
        )

    return [problem for path, problem in problems_by_path.items() if not is_misspelt(path)]


def _to_problem(details: Mapping[str, Any], schema: type[BaseModel], with_hint: bool) -> Problem:
    error_type, value, context = details["type"], details["input"], details.get("ctx", {})
    path, _, registry = _resolve_loc(schema, details["loc"])
    if error_type == "value_error":
        if not is_user_error(context["error"]):
            raise context["error"]  # a bug in a validator, not an invalid value
        if isinstance(context["error"], InvalidKeyError):
            path = (*path, *context["error"].path)
        return Problem(path, str(context["error"]))
    if error_type == "missing":
        return Problem(path, MISSING_TEXT, "a value (the key is required)")
    if error_type == "extra_forbidden":
        section, key = _resolve_loc(schema, details["loc"][:-1])[1], str(path[-1])
        field_names = list(section.model_fields)
        hint = ""
        if with_hint:
            hint = section.unknown_key_hint(key) if hasattr(section, "unknown_key_hint") else ""
            hint = hint or suggestion(key, field_names) or _suggest_section(path, schema)
        return Problem(path, "got an unknown key", f"one of {', '.join(field_names)}", hint)
    if registry and error_type in ("union_tag_invalid", "union_tag_not_found"):
        return _component_problem(path, value, registry)
    got, message, prefix = describe(value, kind=error_type.endswith("_type")), details["msg"], "Input should be "
    if error_type not in EXPECTED_TEXTS:
        if message.startswith(prefix):
            return Problem(path, f"got {got}", message.removeprefix(prefix))
        return Problem(path, f"got {got}: {message}")
    expected = EXPECTED_TEXTS[error_type].format(**{name: _int_if_whole(limit) for name, limit in context.items()})
    hint = ""
    if error_type == "literal_error" and isinstance(value, str):
        hint = suggestion(value, expected.split("'")[1::2])
    number = str(value).replace("_", "").removesuffix(".0")
    if error_type in ("int_type", "float_type") and number.isdecimal() and number != value:
        hint = f"; write {number}"  # the user wrote 20_000 or 2e4
    if error_type == "string_type" and isinstance(value, bool | int | float):
        hint = "; put it in quotes"
    return Problem(path, f"got {got}", expected, hint)


def _suggest_section(path: KeyPath, schema: type[BaseModel]) -> str:
    """Suggest the correct section for a misplaced key, preferring the least nested matches."""
    name = str(path[-1])
    all_keys = [tuple(key.split(".")) for key in key_paths(schema)]
    sections = {key[: key.index(name)] for key in all_keys if name in key}
    if path[:-1] in sections or any(isinstance(part, int) for part in path):  # already in that section, or in a list
        return ""
    shallowest = sorted(section for section in sections if len(section) == min(map(len, sections)))
    names = [repr(".".join([*section, name])) if section else "the key at the top level" for section in shallowest]
    return f"; did you mean {' or '.join(names)}?" if names else ""


def key_paths(schema: type[BaseModel], prefix: str = "") -> Iterator[str]:
    """Yield every dotted key of a schema, such as `exchange.rho`."""
    for name, field in schema.model_fields.items():
        annotation, registry = child_annotation(schema, name)
        sections = [annotation] if registry is None else map(registry.config, registry.names())
        nested_paths = [
            path for section in sections if is_section(section) for path in key_paths(section, f"{prefix}{name}.")
        ]
        yield from nested_paths
        if not nested_paths or type(None) in get_args(field.annotation):
            yield f"{prefix}{name}"


def _component_problem(path: KeyPath, value: Any, registry: Registry[Any]) -> Problem:
    """Describe the error for a section, such as `optimizer`, whose implementation name is missing or unknown."""
    key, names = registry.key, registry.names()
    if not isinstance(value, dict):
        name = value if value in names else names[0]
        return Problem(path, f"got {describe(value, kind=True)}", f"a mapping such as {{{key}: {name}}}")
    if isinstance(value.get(key), str):
        return Problem((*path, key), registry.unknown(value[key]))
    expected = f"one of {', '.join(names)} or 'package.module:name'"
    if key in value:
        return Problem((*path, key), f"got {describe(value[key])}", expected)
    hint = next(
        (f"; did you mean {key!r} where it says {candidate!r}?" for candidate in value if suggestion(candidate, [key])),
        "",
    )
    return Problem(path, f"got no {key!r}", expected, hint)


def _resolve_loc(schema: type[BaseModel], loc: KeyPath) -> tuple[KeyPath, Any, Registry[Any] | None]:
    """Convert a pydantic error location to (YAML key path, that key's type, its `Registry` or None)."""
    path: KeyPath = ()
    annotation, registry = _unwrap(schema)
    for part in loc:
        if registry:
            annotation = registry.config(str(part)) if part in registry.names() else registry.custom
            registry = None
        elif get_origin(annotation) in (Union, types.UnionType):
            union_types = [arg for arg in get_args(annotation) if getattr(arg, "__name__", None) == part]
            annotation, registry = _unwrap(union_types[0] if union_types else Any)
        else:
            path = (*path, part)
            annotation, registry = child_annotation(annotation, part)
    return path, annotation, registry


def child_annotation(annotation: Any, key: str | int) -> tuple[Any, Registry[Any] | None]:
    """Return the type of the field or item `key`, and its `Registry` if it selects an implementation by name."""
    if is_section(annotation):
        field = annotation.model_fields.get(str(key))
        return _unwrap(field.annotation, field.metadata) if field else (Any, None)
    type_args = get_args(annotation)
    return _unwrap(type_args[-1 if get_origin(annotation) is dict else 0] if type_args else Any)


def is_section(annotation: Any) -> TypeGuard[type[BaseModel]]:
    """Whether an annotation is a configuration class."""
    return isinstance(annotation, type) and not get_args(annotation) and issubclass(annotation, BaseModel)


def component_registries(schema: type[BaseModel]) -> dict[str, Registry[Any]]:
    """Map each top-level section that selects an implementation by name, such as `optimizer`, to its `Registry`."""
    registries = {name: child_annotation(schema, name)[1] for name in schema.model_fields}
    return {name: registry for name, registry in registries.items() if registry}


def _unwrap(annotation: Any, metadata: Any = ()) -> tuple[Any, Registry[Any] | None]:
    """Remove `Annotated` and `| None` from an annotation; also returns the registry in its metadata, if any."""
    while True:
        registry = next((item for item in metadata if isinstance(item, Registry)), None)
        if registry:
            return annotation, registry
        if get_origin(annotation) is Annotated:
            annotation, *metadata = get_args(annotation)
            continue
        union_types = [arg for arg in get_args(annotation) if arg is not type(None)]
        if get_origin(annotation) not in (Union, types.UnionType) or len(union_types) != 1:
            return annotation, None
        annotation, metadata = union_types[0], ()


def _int_if_whole(limit: Any) -> Any:
    return int(limit) if isinstance(limit, float) and limit.is_integer() else limit
