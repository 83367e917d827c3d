"""Loads YAML files and bundled recipes, applies overrides, validates them, and dumps configurations to YAML."""

import itertools
import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml
from pydantic import ValidationError

from gosgd.configs import stored_objects
from gosgd.configs.error_messages import Problem, collect_problems, component_registries
from gosgd.configs.inheritance import merge_documents
from gosgd.configs.overrides import apply_override
from gosgd.configs.quoted_numbers import unquote_numbers
from gosgd.configs.references import References, escape_references
from gosgd.configs.removed_keys import upgrade_stored
from gosgd.configs.schema_base import Config
from gosgd.configs.secret_store import conceal, reveal
from gosgd.configs.yaml_document import MAX_BYTES, SCALAR_RESOLVERS, TAG_PREFIX, Document, parse
from gosgd.utils.errors import ConfigError, clip, describe, dotted, suggestion
from gosgd.utils.secret_options import find_secrets, remember_secrets

RECIPES = Path(__file__).parent
RESOLVED_CONFIG_FILE = "config.resolved.yaml"
"""File name of a run's fully resolved configuration. `${...}` in this file is always treated as plain text."""
_MAX_EXTENDS_CHAIN = 50
_RESOLVED_HEADER = "# References are resolved: while this is the first line, ${...} is plain text.\n"


@dataclass(frozen=True)
class LoadedConfig[Schema: Config]:
    """A validated configuration, with the path and text of the YAML file that it was loaded from.

    Attributes:
        data: the file's content with overrides applied, but without defaults.
        places: maps each top-level section and overridden key to the `file:line` or command-line override that set it,
            for error messages.
        warnings: messages about `${...}` text that could be meant either literally or as a reference to another key.
        document: `data` before its references were resolved.
    """

    config: Schema
    path: Path
    text: str
    data: dict[str, Any]
    places: dict[str, str]  # key -> the `file:line` or command-line override that set it
    warnings: Sequence[str] = field(default=(), kw_only=True)
    document: Document = field(default_factory=Document, kw_only=True, compare=False, repr=False)


def recipes() -> list[str]:
    """Return the sorted names of the recipes, the ready-made YAML configurations bundled with this package."""
    return sorted(path.stem for path in RECIPES.glob("*.yaml"))


def bundled_sweeps() -> dict[str, Path]:
    """Return the path of each bundled `gosgd sweep` recipe, by name."""
    return {path.stem: path for path in sorted(RECIPES.glob("sweeps/*.yaml"))}


def recipe_path(name: str) -> Path:
    """Return the path of a bundled recipe. Raises `ConfigError` if the name is unknown."""
    if name not in recipes():
        raise ConfigError(
            f"no recipe called {describe(name)}{suggestion(name, recipes())}; expected {_describe_recipe_choices()}"
        )
    return RECIPES / f"{name}.yaml"


def load[Schema: Config](
    source: str | Path, overrides: Sequence[str], schema: type[Schema], *, known: Mapping[str, Any] | None = None
) -> LoadedConfig[Schema]:
    """Read a configuration, apply the overrides, resolve `${a.b}` references to other keys, and validate it.

    Args:
        source: path of a YAML file, or the name of a bundled configuration (recipe) if no such file exists.
        overrides: strings of the form `a.b.c=value`, applied in order.
        schema: the `Config` class to validate against.
        known: values for `${...}` references to keys that the caller sets after loading, such as the worker count.

    Raises:
        ConfigError: the file cannot be read, is not plain YAML, or does not match the schema.
    """
    path, text, document = read_document(source, schema)
    for assignment in overrides:
        apply_override(document, assignment, schema)
    return validate(path, text, document, schema, known)


def read_document(
    source: str | Path, schema: type[Config], extended_by: Sequence[Path] = ()
) -> tuple[Path, str, Document]:
    """Read a YAML file or recipe and merge it into the file that it `extends`. Returns (path, text, document).

    Args:
        extended_by: the chain of files that extend this file, for cycle detection.

    Raises:
        ConfigError: the file cannot be read, or is not a mapping in plain YAML.
    """
    path, raw_bytes = _read_source(source)
    stored_objects.add_to_search_path(path.parent)
    text = _decode_utf8(path, raw_bytes)
    document = parse(text, lambda line: f"{path}:{line}")
    if not isinstance(document.data, dict):
        actual = "an empty file" if document.data is None else describe(document.data, kind=True)
        keys = ", ".join(schema.model_fields)
        raise ConfigError(f"{document.place(())[1]}: got {actual}, expected a mapping with keys among {keys}")
    document.data = reveal(document.data, path.parent)
    if path.name == RESOLVED_CONFIG_FILE or text.startswith(_RESOLVED_HEADER):
        document.data = escape_references(document.data)
    upgrade_stored(document.data)
    if "extends" in document.data and "extends" not in schema.model_fields:
        document = _merge_with_base(path, document, schema, extended_by)
    return path, text, document


def _merge_with_base(path: Path, document: Document, schema: type[Config], extended_by: Sequence[Path]) -> Document:
    name = document.data.pop("extends")
    location = f"{document.place(('extends',))[1]}: extends"
    if not isinstance(name, str):
        raise ConfigError(f"{location}: got {describe(name)}, expected one YAML file or the name of a recipe")
    if path.resolve() in [file.resolve() for file in extended_by]:
        cycle = " -> ".join(map(str, [*extended_by, path]))
        raise ConfigError(f"{location}: got a cycle ({cycle}), expected a file that does not extend this one")
    if len(extended_by) + 1 >= _MAX_EXTENDS_CHAIN:
        raise ConfigError(f"{location}: got a chain of over {_MAX_EXTENDS_CHAIN} files, which is the limit; merge some")
    sibling_path = path.parent / name
    source = sibling_path if os.path.isfile(sibling_path) else name  # noqa: PTH113 (Path.is_file raises on overlong names)
    try:
        base_document = read_document(source, schema, [*extended_by, path])[2]
    except ConfigError as error:
        if len(extended_by) > 2:
            raise  # more locations would push the cause out of the message
        raise ConfigError(f"{location}: {error}") from None
    return merge_documents(base_document, document)


def validate[Schema: Config](
    path: Path, text: str, document: Document, schema: type[Schema], known: Mapping[str, Any] | None = None
) -> LoadedConfig[Schema]:
    """Substitute `${a.b}` references and validate the result. Raises `ConfigError` if it does not match the schema."""
    references = References(document.data, schema, known or {})
    problems_by_path = {problem.path: problem for problem in references.problems}
    data = unquote_numbers(references.data, schema)
    remember_secrets(data)
    try:
        # pydantic's JSON mode is still strict, but accepts lists for tuples and strings for paths, as YAML requires.
        config = schema.model_validate_json(json.dumps(data))
    except ValidationError as error:
        problems_by_path = {problem.path: problem for problem in collect_problems(error, schema)} | problems_by_path
    if problems_by_path:
        raise ConfigError(*_format_with_locations(document, list(problems_by_path.values())))
    registries = component_registries(schema)
    paths = {key: (key, registries[key].key) if key in registries else (key,) for key in schema.model_fields}
    locations = {dotted(key): location for key, location in document.places.items() if location.startswith("override ")}
    locations |= {key: document.place(paths[key])[1] for key in paths}
    warnings = _format_with_locations(document, references.warnings)
    return LoadedConfig(config, path, text, data, locations, warnings=warnings, document=document.copy())


def with_values[Schema: Config](loaded: LoadedConfig[Schema], values: Mapping[str, Any]) -> LoadedConfig[Schema]:
    """Return the configuration with other values for some dotted keys. References to these keys follow them."""
    document, schema = loaded.document.copy(), type(loaded.config)
    for key, value in values.items():
        apply_override(document, f"{key}={dump_value(escape_references(value))}", schema)
    return validate(loaded.path, loaded.text, document, schema)


def _format_with_locations(document: Document, issues: Sequence[Problem]) -> list[str]:
    """Return messages that begin with the file and line, in the order of the document."""
    located_messages = sorted({(*document.place(problem.path), problem.text) for problem in issues})
    return [f"{location}: {text}" for _, location, text in located_messages]


def dump(config: Config, concealed: bool = False) -> str:
    """Serialize a configuration, including defaults, to YAML that round-trips through `load`.

    Args:
        concealed: whether to put placeholders in place of secrets, for `write_config`.
    """
    settings = config.model_dump(mode="json")
    text = dump_settings(conceal(settings) if concealed else settings)
    return _RESOLVED_HEADER + text if "${" in text else text


_COMMENT = re.compile(r"#.*")
_RANDOM_WORD = re.compile(r"(?=[A-Za-z]*\d)(?=\d*[A-Za-z])[A-Za-z\d]{20}")


def conceal_text(text: str) -> str:
    """Put placeholders in place of the secrets in a YAML text, which loses its comments if they or it have secrets."""
    settings = parse(text, str).data
    if (concealed := conceal(settings)) == settings and not any(map(_may_hold_secret, _COMMENT.findall(text))):
        return text
    return _RESOLVED_HEADER * text.startswith(_RESOLVED_HEADER) + dump_settings(concealed)


def _may_hold_secret(comment: str) -> bool:
    """A comment has no syntax. So any word may name the next one, or be a credential by its looks."""
    words = re.findall(r"""[^\s#:=,'"{}]+""", re.sub(r"\b(is|was)\b", "", comment))
    return bool(
        find_secrets([comment, *({name: value} for name, value in itertools.pairwise(words))])
        or any(map(_RANDOM_WORD.search, words))
    )


def holds_settings(path: Path, text: str) -> bool:
    """Return whether a configuration file exists, and has the settings of the YAML `text`, with the same secrets."""
    stored = parse(path.read_text("utf-8"), lambda line: f"{path}:{line}").data if path.is_file() else None
    return bool(reveal(stored, path.parent) == parse(text, str).data)


def dump_settings(settings: Mapping[str, Any], compact: bool = False) -> str:
    """Serialize nested settings to YAML. With `compact`, each innermost section takes one line."""
    style = None if compact else False
    return yaml.dump(settings, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=120, default_flow_style=style)


def dump_value(value: Any) -> str:
    """Serialize a value to one line of YAML that keeps its types when parsed as a command-line override."""
    text = yaml.dump(value, Dumper=_Dumper, sort_keys=False, default_flow_style=True, width=MAX_BYTES)
    return text.removesuffix("\n...\n").strip()


def flatten(value: Any, separator: str = ".", prefix: str = "") -> dict[str, Any]:
    """Flatten nested mappings into one dict with keys such as `a.b`. Lists of mappings use their indices as keys."""
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        value = dict(enumerate(value))
    if not isinstance(value, dict) or not value:
        return {prefix.removesuffix(separator): value}
    flat_values: dict[str, Any] = {}
    for name, child in value.items():
        flat_values |= flatten(child, separator, f"{prefix}{name}{separator}")
    return flat_values


def _describe_recipe_choices() -> str:
    return f"one of {', '.join(recipes())}" if recipes() else "the name of a recipe (none is installed)"


def _read_source(source: str | Path) -> tuple[Path, bytes]:
    path = Path(source)
    name = str(source)
    if path.suffix == ".py":
        raise ConfigError(
            f"got the script {clip(name, 200)}, expected a YAML file; name its training function in one, as in"
            f' loop: {{name: "{clip(path.stem, 80)}:main"}} (see docs/extending/training_loop.md), or run it unchanged'
            " with `gosgd run`"
        )
    try:
        if name in recipes() and not path.is_file():
            path = recipe_path(name)
        with path.open("rb") as file:
            raw_bytes = file.read(MAX_BYTES + 1)
    except FileNotFoundError, NotADirectoryError:
        if name in bundled_sweeps():
            raise ConfigError(
                f"got {name}, which is a sweep, expected a single job; run it with `gosgd sweep {name}`"
            ) from None
        hint = suggestion(name, [*recipes(), *bundled_sweeps()])
        raise ConfigError(
            f"no file and no recipe called {describe(name)}{hint}; expected a path or {_describe_recipe_choices()}"
        ) from None
    except IsADirectoryError:
        raise ConfigError(f"{clip(name, 300)}: got a directory, expected a YAML file") from None
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(f"{clip(name, 300)}: cannot read the file ({reason})") from None
    if len(raw_bytes) > MAX_BYTES:  # check before decoding, because a file this large is probably binary
        raise ConfigError(f"{clip(name, 300)}: got a file of more than {MAX_BYTES >> 20} MiB, expected a YAML file")
    return path, raw_bytes


def _decode_utf8(path: Path, raw_bytes: bytes) -> str:
    try:
        return raw_bytes.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = raw_bytes.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{path}:{line}: got the byte 0x{raw_bytes[error.start]:02x}, expected UTF-8 text") from None


class _Dumper(yaml.SafeDumper):
    """YAML dumper that quotes strings that could be parsed as another type, such as `on` or `1e-4`. Uses no anchors."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def text(self, text: str) -> yaml.ScalarNode:
        # Only double quotes preserve all line breaks and control characters.
        return self.represent_scalar(f"{TAG_PREFIX}str", text, style=None if text.isprintable() else '"')


for _name, _pattern, _first in SCALAR_RESOLVERS:
    _Dumper.add_implicit_resolver(TAG_PREFIX + _name, _pattern, _first)
_Dumper.add_representer(str, _Dumper.text)
