"""The columns that hold the text, the conversation, or the prompt and its answer."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.text.corpus.document_types import ReadOptions, has_text
from gosgd.utils.errors import UserError, clip, suggestion

CHAT_COLUMNS = ("messages", "conversations")
_RARE_CHAT_COLUMNS = ("conversation", "chat", "dialog", "dialogue", "contents")
PLAIN_PAIR = ("prompt", "completion")
"""The columns whose texts are joined without a chat template."""
_PAIRS = (
    PLAIN_PAIR,
    ("instruction", "output"),
    ("instruction", "response"),
    ("instruction", "answer"),
    ("prompt", "response"),
    ("prompt", "answer"),
    ("prompt", "output"),
    ("prompt", "chosen"),
    ("question", "answer"),
    ("question", "response"),
    ("question", "chosen"),
    ("query", "response"),
    ("query", "answer"),
    ("problem", "solution"),
    ("input", "output"),
)
INPUT = ("input", "context")
HISTORY = ("history",)
SYSTEM = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
TOOLS = ("tools", "functions")
TEMPLATE_OPTIONS = ("chat_template_kwargs",)
RATING = ("label", "kto_tag", "weight")
CHOSEN = ("chosen",)
"""The preferred answer to a conversation that ends with a question."""
COMPANIONS = (*INPUT, *HISTORY, *SYSTEM, *TOOLS, *TEMPLATE_OPTIONS, *RATING, *CHOSEN)
"""The columns that belong to a conversation, beside its messages."""
_SIGNIFICANT_COLUMNS = (
    *COMPANIONS,
    *("rejected", "rejected_response", "score", "rating", "reward", "labels"),
    *("documents", "a", "b", "c", "d", "e"),  # the choices of a quiz may be numbers
)
_SIGNIFICANT_WORD = re.compile(
    r"(?<![a-z])(system|tool|function|reasoning|think|thought|cot(?![a-z])|weight|loss|mask|image|audio|video"
    r"|choice|option)"
)
_HARMLESS = ("parallel_tool_calls", "tool_choice", "tool_call_id", "tool_name", "system_fingerprint")
_ABOUT_MESSAGE = (*_HARMLESS, "id", "name", "type", "model", "finish_reason", "stop_reason", "cache_control")
"""Fields that the APIs of models add to a message."""


class Columns(NamedTuple):
    """The columns of a document, with the spelling of the file.

    Attributes:
        main: has the text, the conversation, or the answer to the prompt.
    """

    main: str
    prompt: str | None = None

    @property
    def names(self) -> list[str]:
        """The columns in the order of the document."""
        return [self.main] if self.prompt is None else [self.prompt, self.main]

    @property
    def pair(self) -> tuple[str, ...]:
        """The names in the spelling of this module."""
        return tuple(map(normalize_name, self.names))

    @property
    def is_known_pair(self) -> bool:
        """Whether a format such as Alpaca has these two columns."""
        return self.pair in _PAIRS


class MissingColumnError(UserError):
    """A file has no column with the text."""

    def __init__(self, where: object, options: ReadOptions, found: Iterable[str], fix: str | None = None) -> None:
        names = list(found)
        got = f"the columns {clip(', '.join(map(repr, names)), 200)}" if names else "no columns"
        wanted = [name for name in (options.prompt_column, options.column) if name is not None]
        expected = " and ".join(map(repr, wanted)) or "'text' or 'messages'"
        if options.prompt_column is not None and options.column is None:
            expected += " and a column of answers"
        fix = fix or (
            "set data.column to the one with the text, data.prompt_column and data.column to those with questions and"
            " answers, or data.format=text to train on the file as it is"
        )
        if {"role", "content"} <= set(names) or {"from", "value"} <= set(names):
            fix = 'these are single messages: save each conversation as {"messages": [...]}'
        missing = next((name for name in wanted if not named(names, [name])), "text")
        candidates = [
            name for name in names if wanted or normalize_name(name) not in COMPANIONS
        ]  # `context` is no `text`
        super().__init__(f"{where}: got {got}, expected {expected}; {fix}{suggestion(missing, candidates)}")


def is_significant_field(name: str, value: Any) -> bool:
    """Return whether a field of a message could change the training. A warning names it if it is not used."""
    return normalize_name(name) not in _ABOUT_MESSAGE and (has_text(value) or _has_significant_word(name))


def is_significant_column(name: str) -> bool:
    """Return whether a column beside a conversation could change the training even if it has no text."""
    return normalize_name(name) in _SIGNIFICANT_COLUMNS or _has_significant_word(name)


def _has_significant_word(name: str) -> bool:
    return normalize_name(name) not in _HARMLESS and _SIGNIFICANT_WORD.search(normalize_name(name)) is not None


def named(names: Iterable[str], wanted: Iterable[str]) -> list[str]:
    """Return the names that are among the wanted ones, in the order of these."""
    names = list(names)
    found = []
    for one in wanted:
        exact = [name for name in names if name == one]
        found += exact or [name for name in names if normalize_name(name) == normalize_name(one)]
    return found


def matching_columns(names: Iterable[str], options: ReadOptions) -> list[Columns]:
    """Return the columns that can hold the documents, the best first."""
    names = list(names)
    if options.prompt_column is not None:
        answers = [answer for _, answer in _PAIRS] if options.column is None else [options.column]
        return _pairs(names, [(options.prompt_column, answer) for answer in answers])
    if options.column is not None:
        return [Columns(name) for name in named(names, [options.column])]
    found = [Columns(name) for name in named(names, ["text", *CHAT_COLUMNS])]
    if options.is_data_set:
        found += known_pairs(names)
        found += [Columns(name) for name in named(names, _RARE_CHAT_COLUMNS)]
    return found


def known_pairs(names: Sequence[str]) -> list[Columns]:
    """Return the columns that are a prompt and its answer in a common format."""
    return _pairs(names, _PAIRS)


def _pairs(names: Sequence[str], wanted: Iterable[tuple[str, str]]) -> list[Columns]:
    found = []
    for prompt, answer in dict.fromkeys(wanted):
        found += [Columns(main, asked) for asked in named(names, [prompt]) for main in named(names, [answer])]
    return [columns for columns in found if columns.main != columns.prompt]


def needed_columns(where: object, names: Sequence[str], options: ReadOptions) -> list[str]:
    """Return the columns that have to be read. Others may be large, such as images.

    Raises:
        MissingColumnError: none of them holds the text.
    """
    found = matching_columns(names, options)
    if not found:
        raise MissingColumnError(where, options, names)
    needed = [*found[0].names, *named(names, COMPANIONS)]
    return [name for name in names if name in needed]
