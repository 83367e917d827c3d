"""YAML parser that records the line of every key for error messages.

Values follow the YAML 1.2 core schema: `true` and `false` are the only booleans, `1e-4` is a number, and `on`, `010`,
`1:30` or a date are text. Anchors, aliases and `<<` are supported. Tags, duplicate keys and keys other than text are
errors.
"""

import copy
import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml

from gosgd.utils.errors import ConfigError, KeyPath, describe, dotted

MAX_DEPTH = 50
MAX_VALUES = 100_000
MAX_BYTES = 4 << 20
"""Maximum document size, large enough for `MAX_VALUES` numbers written one per line."""

SYNTAX_HINTS = {
    "'\\t'": "; replace tabs by spaces",
    "alias": "; put text that begins with * in quotes",
    "'<stream end>'": "; close the bracket, and put an override with spaces in quotes",
    "could not find expected ':'": "; write a space after the ':' of a key",
    "mapping values are not allowed": (
        "; check the indentation, write a space after the ':' of a key, and put text that contains ': ' in quotes"
    ),
}
TAG_PREFIX = "tag:yaml.org,2002:"
SCALAR_RESOLVERS = [
    ("null", re.compile(r"(?:~|null|Null|NULL|)\Z"), ["~", "n", "N", ""]),
    ("bool", re.compile(r"(?:true|True|TRUE|false|False|FALSE)\Z"), list("tTfF")),
    ("int", re.compile(r"[-+]?(?:0|[1-9][0-9]*)\Z"), list("-+0123456789")),
    (
        "float",
        re.compile(
            r"(?:[-+]?(?:(?:0|[1-9][0-9]*)(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?"
            r"|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))\Z"
        ),
        list("-+.0123456789"),
    ),
    ("merge", re.compile(r"<<\Z"), ["<"]),
]


@dataclass
class Document:
    """Parsed YAML data with the source location of each key, such as `run.yaml:3`."""

    data: Any = None
    places: dict[KeyPath, str] = field(default_factory=dict)  # source location of each key
    _sort_indices: dict[KeyPath, int] = field(default_factory=dict, init=False, repr=False)
    _keys_set: int = field(default=0, init=False, repr=False, compare=False)

    def set_location(self, path: KeyPath, place: str) -> None:
        """Record where a key was set, such as `run.yaml:3`, and its position, so that errors are listed in order."""
        if path not in self.places:
            self._sort_indices[path] = self._keys_set
            self._keys_set += 1
        self.places[path] = place

    def copy(self) -> Document:
        document = Document(copy.deepcopy(self.data))
        for path, location in self.places.items():
            document.set_location(path, location)
        return document

    def place(self, path: KeyPath) -> tuple[int, str]:
        """Return a key's position in the document and its `file:line`. A missing key uses its nearest parent's."""
        known_path = next(path[:length] for length in range(len(path), -1, -1) if path[:length] in self.places)
        return self._sort_indices[known_path], self.places[known_path]


def parse(text: str, place: Callable[[int], str], at: KeyPath = ()) -> Document:
    """Parse YAML text into a `Document`, whose `data` is None if the text is empty.

    Args:
        place: formats a one-based line number as a source location for error messages.
        at: keys under which the result will be inserted, such as `("optimizer", "lr")` for a command-line override.

    Raises:
        ConfigError: invalid or unsupported YAML, or a text of more than `MAX_BYTES`.
    """
    if len(text.encode(errors="replace")) > MAX_BYTES:
        raise ConfigError(f"{place(1)}: got more than {MAX_BYTES >> 20} MiB of YAML, expected a configuration")
    try:
        return _Loader(text, place).document(at)
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        character = f"U+{error.character:04X}" if isinstance(error.character, int) else repr(error.character)
        is_utf8 = sys.getfilesystemencoding() == "utf-8"  # else Python has misread UTF-8 in arguments and file names
        hint = "" if is_utf8 else "; the locale is not UTF-8, so set the environment variable PYTHONUTF8=1"
        raise ConfigError(f"{place(line)}: got the character {character}, expected printable text{hint}") from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = mark.line + 1 if mark else 1
        context = error.context or ""
        if context and error.context_mark and error.context_mark.line + 1 != line:
            context += f" from line {error.context_mark.line + 1}"
        problem = ", ".join(part for part in (context, error.problem) if part)
        hint = next((hint for part, hint in SYNTAX_HINTS.items() if part in problem), "")
        if mark and text[: mark.index + 1].endswith("${"):
            hint = "; within {...} or [...], put a value with ${...} in quotes"
        raise ConfigError(f"{place(line)}: got broken YAML: {problem}{hint}") from None


class _Loader(yaml.SafeLoader):
    """Loads YAML into built-in Python types, using the YAML 1.2 core schema for scalars."""

    def __init__(self, text: str, place: Callable[[int], str]) -> None:
        super().__init__(text)
        self._format_location = place
        self._document = Document()
        self._depth = 0
        self._parsed_count = 0
        # The next two counters measure the document after alias expansion, so they count a value once per use.
        self._value_count = 0
        self._character_count = 0

    def document(self, at: KeyPath) -> Document:
        """Parse the text, which must contain a single document."""
        try:
            node = self.get_single_node()
        except ValueError as error:  # from chr() for an escape such as "\U00110000"
            if isinstance(error, ConfigError):
                raise
            raise ConfigError(f"{self._format_location(1)}: got broken YAML: {error}") from None
        self._document.set_location(at, self._format_location(1 if node is None else node.start_mark.line + 1))
        self._document.data = None if node is None else self._build_value(node, at, ())
        return self._document

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node:
        event: Any = self.peek_event()  # type: ignore[no-untyped-call]
        if getattr(event, "tag", None) is not None:
            raise self._error(event, (), f"got the YAML tag {event.tag!r}, expected a value without a tag")
        if index is not None:  # count only values; mapping keys and the root have no index
            self._parsed_count += 1
        if self._parsed_count > MAX_VALUES:
            raise self._error(event, (), f"got more than {MAX_VALUES} values, expected fewer")
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise self._error(event, (), f"got more than {MAX_DEPTH} levels of nesting, expected fewer")
        node = super().compose_node(parent, index)
        self._depth -= 1
        return node

    def _error(self, node: yaml.Node | yaml.Event, path: KeyPath, text: str) -> ConfigError:
        line = node.start_mark.line + 1 if node.start_mark else 1
        return ConfigError(": ".join([self._format_location(line), *([dotted(path)] if path else []), text]))

    def _build_value(self, node: yaml.Node, path: KeyPath, parents: tuple[yaml.Node, ...]) -> Any:
        self._check_limits(node, path, parents)
        ancestors = (*parents, node)
        if isinstance(node, yaml.MappingNode):
            return self._build_mapping(node, path, ancestors)
        if isinstance(node, yaml.SequenceNode):
            entries = []
            for index, entry in enumerate(node.value):
                self._document.set_location((*path, index), self._format_location(entry.start_mark.line + 1))
                entries.append(self._build_value(entry, (*path, index), ancestors))
            return entries
        return self._build_scalar(node, path)

    def _check_limits(self, node: yaml.Node, path: KeyPath, parents: tuple[yaml.Node, ...]) -> None:
        """Limit size and depth, because a few lines with aliases can expand to billions of values."""
        self._value_count += 1
        if node in parents:
            raise self._error(node, path, "got an alias inside its own anchor, expected a non-recursive structure")
        if len(parents) > MAX_DEPTH:
            raise self._error(node, path, f"got more than {MAX_DEPTH} levels of nesting, expected fewer")
        if self._value_count > MAX_VALUES:
            raise self._error(node, path, f"got more than {MAX_VALUES} values, expected fewer")

    def _build_mapping(self, node: yaml.MappingNode, path: KeyPath, ancestors: tuple[yaml.Node, ...]) -> dict[str, Any]:
        data: dict[str, Any] = {}
        key_lines: dict[str, int] = {}
        for key_node, value_node, is_explicit in self._key_value_pairs(node, path, ancestors):
            key = self._build_scalar(key_node, path) if isinstance(key_node, yaml.ScalarNode) else None
            if not isinstance(key, str):
                key_description = describe(key) if isinstance(key_node, yaml.ScalarNode) else "a list or mapping"
                raise self._error(key_node, path, f"got {key_description} as a key, expected text")
            is_unquoted = isinstance(key_node, yaml.ScalarNode) and key_node.style is None
            has_value = value_node.end_mark.index > value_node.start_mark.index
            if node.flow_style and is_unquoted and ":" in key and not has_value:
                raise self._error(key_node, path, f"got {describe(key)} without a value, expected a space after ':'")
            if key not in data:
                key_lines[key] = key_node.start_mark.line + 1
                self._document.set_location((*path, key), self._format_location(key_lines[key]))
                data[key] = self._build_value(value_node, (*path, key), ancestors)
            elif is_explicit:
                text = f"got a duplicate key, also given on line {key_lines[key]}, expected it once"
                raise self._error(key_node, (*path, key), text)
            else:  # a key merged with `<<` that is already overridden
                self._check_limits(key_node, path, ancestors)
        return data

    def _key_value_pairs(
        self, node: yaml.MappingNode, path: KeyPath, ancestors: tuple[yaml.Node, ...]
    ) -> Iterator[tuple[yaml.Node, yaml.Node, bool]]:
        """Yield (key, value, is_explicit): first the mapping's explicit pairs, then the pairs merged with `<<`."""
        yield from ((key, value, True) for key, value in node.value if key.tag != f"{TAG_PREFIX}merge")
        for key, value in node.value:
            if key.tag == f"{TAG_PREFIX}merge":
                for parent in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                    if not isinstance(parent, yaml.MappingNode):
                        text = "got '<<' before something else, expected an alias of a mapping"
                        raise self._error(key, path, text)
                    self._check_limits(parent, path, ancestors)
                    merged_pairs = self._key_value_pairs(parent, path, (*ancestors, parent))
                    yield from ((name, content, False) for name, content, _ in merged_pairs)

    def _build_scalar(self, node: yaml.Node, path: KeyPath) -> Any:
        self._character_count += len(node.value)
        if self._character_count > MAX_BYTES:
            raise self._error(node, path, f"got aliases that expand to more than {MAX_BYTES >> 20} MiB, expected less")
        try:
            value = self.construct_object(node)
        except ValueError:
            text = f"got an integer of {len(node.value)} digits, expected fewer"
            raise self._error(node, path, text) from None
        if isinstance(value, str) and any("\ud800" <= character <= "\udfff" for character in value):
            raise self._error(node, path, f"got {describe(value)}, expected text without half a surrogate pair")
        return value


_Loader.yaml_implicit_resolvers = {}
for _name, _pattern, _first in SCALAR_RESOLVERS:
    _Loader.add_implicit_resolver(TAG_PREFIX + _name, _pattern, _first)
_Loader.add_constructor(f"{TAG_PREFIX}merge", lambda loader, node: node.value)
