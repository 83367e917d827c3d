"""The documents that the readers of a corpus return, and the account of what they have read."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Literal, NamedTuple

from gosgd.trainers.data.files.formats import Format
from gosgd.trainers.data.files.numbers import TRUTH_VALUES, is_number
from gosgd.trainers.data.summary_line import counted, joined
from gosgd.utils.errors import describe

Row = tuple[str, dict[str, Any]]
"""The place of a row, such as `a.jsonl, line 3`, and its values by column."""
Message = dict[str, Any]
"""It has a `role` and a `content`, and may have `reasoning_content` and `tool_calls`."""
Form = Literal["chat", "instruction", "completion"]
"""What a row holds: messages, a question and its answer, or the beginning of a text and its continuation."""

_SURROGATE = re.compile("[\ud800-\udfff]")
_MOST_DOUBTS = 20
_MOST_UNUSED_COLUMNS = 200
"""In JSON each row may have other keys."""
_ADD_OR_CHOOSE = "add what the model should see to a column that is used, or set data.prompt_column and data.column"


class Unread(Enum):
    """Stands for a value in a column of Parquet or Arrow that was not read, because it may be large."""

    TEXT = auto()
    OTHER = auto()


class Conversation(NamedTuple):
    """The messages of a chat.

    Attributes:
        trained: the numbers of the answers that count in the loss.
        place: file and line, for error messages.
        tools: descriptions of functions for the chat template.
        options: variables for the chat template.
    """

    messages: list[Message]
    trained: frozenset[int]
    place: str
    form: Form
    tools: list[Any] | None = None
    options: dict[str, Any] | None = None


class Text(NamedTuple):
    """A text in blocks, so that a file need not fit into memory. They must be read before the next document."""

    blocks: Iterable[str]


Document = Text | Conversation


@dataclass(frozen=True)
class ReadOptions:
    """The keys of the configuration that determine the documents.

    Attributes:
        as_bytes: whether each byte is a token. Text files then keep their line ends, and need not be valid UTF-8.
        is_data_set: false among texts, such as source code, where a file with the keys `input` and `output` is a text.
        is_partial: whether only the beginning will be read, which then also decides on the encoding.
    """

    column: str | None
    encoding: str | None
    format: Format | None
    as_bytes: bool
    prompt_column: str | None = None
    is_data_set: bool = True
    is_partial: bool = False


@dataclass
class ReadStats:
    """What was read and skipped. The cache stores it with the tokens.

    Attributes:
        columns: the columns from which the documents were taken.
        unused: for each column that a warning names, the first place of it and what the user can do.
        skipped: for each reason, the number of files or rows and the first of them.
        doubts: for each warning about conversations, their number and the first of them.
        templates: descriptions of the templates that have formatted the conversations.
        splits: all splits of a data set on the Hub.
        is_partial: whether only the beginning of the corpus was read.
    """

    files: int = 0
    documents: int = 0
    columns: list[str] = field(default_factory=list)
    unused: dict[str, tuple[str, str]] = field(default_factory=dict)
    skipped: dict[str, tuple[int, str]] = field(default_factory=dict)
    warnings: dict[str, str] = field(default_factory=dict)
    doubts: dict[str, tuple[int, str]] = field(default_factory=dict)
    templates: list[str] = field(default_factory=list)
    splits: list[str] = field(default_factory=list)
    is_partial: bool = False

    def use_column(self, name: str) -> None:
        """Note a column that the documents come from."""
        if name not in self.columns:
            self.columns.append(name)

    def leave_unused(self, name: str, place: str, advice: str | None = None) -> None:
        """Note a column whose value the training does not get."""
        if len(self.unused) < _MOST_UNUSED_COLUMNS:
            self.unused.setdefault(name, (place, advice or _ADD_OR_CHOOSE))

    def use_template(self, description: str) -> None:
        """Note how conversations are formatted."""
        if description not in self.templates:
            self.templates.append(description)

    def skip(self, reason: str, place: str) -> None:
        """Count something that is left out.

        Args:
            reason: a noun in the singular, followed by the cause, such as `row without text`.
        """
        count, first = self.skipped.get(reason, (0, place))
        self.skipped[reason] = (count + 1, first)

    def warn(self, kind: str, warning: str) -> None:
        """Keep the first warning of each kind."""
        self.warnings.setdefault(kind, warning)

    def doubt(self, doubt: str, place: str) -> None:
        """Count a conversation for a warning. Their number is limited, because a warning may quote the data."""
        if doubt in self.doubts or len(self.doubts) < _MOST_DOUBTS:
            count, first = self.doubts.get(doubt, (0, place))
            self.doubts[doubt] = (count + 1, first)

    def describe_doubts(self) -> list[str]:
        """Return a warning for each doubt."""
        return [
            f"in {counted(count, 'conversation')} ({_example(count, first)}), {doubt}"
            for doubt, (count, first) in self.doubts.items()
        ]

    def describe_skipped(self) -> str:
        """Return what was skipped as the end of a sentence, or an empty text."""
        parts = []
        for reason, (count, first) in self.skipped.items():
            noun, _, cause = reason.partition(" ")
            parts.append(f"{counted(count, noun)} {cause} ({_example(count, first)})")
        return f"; skipped {', '.join(parts)}" if parts else ""


def describe_unused(*accounts: ReadStats) -> list[str]:
    """Return the warnings about unused columns. Columns with the same advice share one."""
    unused: dict[str, tuple[str, str]] = {}
    for account in accounts:
        for name, found in account.unused.items():
            unused.setdefault(name, found)
    warnings = []
    for advice in dict.fromkeys(advice for _, advice in unused.values()):
        names = [name for name in unused if unused[name][1] == advice]
        first_place, _ = unused[names[0]]
        quoted = joined([describe(name) for name in names])
        subject = f"the column {quoted} is" if len(names) == 1 else f"the columns {quoted} are"
        warnings.append(f"{first_place}: {subject} not used; {advice}")
    return warnings


def _example(count: int, first: str) -> str:
    return first if count == 1 else f"first: {first}"


def is_empty(value: Any) -> bool:
    """Return whether the value of a column is missing. pandas writes NaN for it."""
    if isinstance(value, str):
        return not value.strip()
    return value is None or value == [] or (isinstance(value, float) and math.isnan(value))


def has_text(value: Any) -> bool:
    """Return whether a value is or contains text. Numbers and truth values are none, although CSV has them as text."""
    if isinstance(value, str):
        return not (is_empty(value) or is_number(value) or value.strip().lower() in TRUTH_VALUES)
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return any(not is_empty(inner) if isinstance(inner, str) else has_text(inner) for inner in value)
    return value is Unread.TEXT or isinstance(value, bytes)


def without_surrogates(text: str) -> str:
    """Replace halves of characters, which JSON contains if a text was cut inside an emoji. UTF-8 cannot hold them."""
    return text if text.isascii() else _SURROGATE.sub("\ufffd", text)
