"""Document types, read options and read statistics shared by the corpus readers."""

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Literal, NamedTuple

from gosgd.trainers.data.files.formats import Format
from gosgd.trainers.data.files.numbers import BOOLEAN_VALUES, is_number
from gosgd.trainers.data.summary_line import join_with_and, pluralize
from gosgd.utils.checks import Violation
from gosgd.utils.errors import describe

Row = tuple[str, dict[str, Any]]
"""A row's location, such as `a.jsonl, line 3`, and its values by column name."""
Message = dict[str, Any]
"""A chat message with `role` and `content`, and optionally `reasoning_content` and `tool_calls`."""
ConversationFormat = Literal["chat", "instruction", "completion"]
"""The format of a row: chat messages, an instruction with its answer, or a prompt with its completion."""

_SURROGATE = re.compile("[\ud800-\udfff]")
_MAX_CHAT_WARNINGS = 20
_MAX_UNUSED_COLUMNS = 200
"""Maximum number of column names kept for the "column is not used" warning, as every JSON row may have new keys."""
_UNUSED_COLUMN_ADVICE = (
    "add what the model should see to a column that is used, or set data.prompt_column and data.column"
)


class UnreadValue(Enum):
    """Placeholder for the value of a Parquet or Arrow column that was not loaded because it may be large."""

    TEXT = auto()
    OTHER = auto()


class Conversation(NamedTuple):
    """The messages of one chat, with the settings needed to render it for training."""

    messages: list[Message]
    trained: frozenset[int]  # indices of the assistant messages that are included in the loss
    place: str  # file and line, for error messages
    form: ConversationFormat
    tools: list[Any] | None = None  # tool schemas passed to the chat template
    options: dict[str, Any] | None = None  # extra variables passed to the chat template


class Text(NamedTuple):
    """A text document streamed in blocks to bound memory use. Consume the blocks before reading the next document."""

    blocks: Iterable[str]


Document = Text | Conversation


@dataclass(frozen=True)
class ReadOptions:
    """Options that control how corpus files are parsed into documents."""

    column: str | None
    encoding: str | None
    format: Format | None
    as_bytes: bool  # whether each byte is a token; files then keep their line endings
    prompt_column: str | None = None
    is_data_set: bool = True  # whether to detect prompt/answer columns; False for folders of mostly plain text
    is_partial: bool = False  # whether only the start of the corpus is read


@dataclass
class ReadStats:
    """Counts and warnings from reading a corpus. They are cached with the tokens, so later runs can print them too."""

    files: int = 0  # number of files read
    documents: int = 0  # number of documents read
    columns: list[str] = field(default_factory=list)  # names of the columns used for training
    # Maps each column that training ignores to (file and line of its first occurrence, hint on how to use it).
    unused: dict[str, tuple[str, str]] = field(default_factory=dict)
    skipped: dict[str, tuple[int, str]] = field(default_factory=dict)  # skip reason -> (count, first file and line)
    warnings: dict[str, str] = field(default_factory=dict)
    # Maps each warning text to (number of conversations affected, file and line of the first).
    doubts: dict[str, tuple[int, str]] = field(default_factory=dict)
    checks: dict[str, str] = field(default_factory=dict)  # text of a doubt -> name of the check that it fails
    templates: list[str] = field(default_factory=list)  # descriptions of the chat templates used
    splits: list[str] = field(default_factory=list)  # split names of a Hugging Face Hub dataset
    is_partial: bool = False  # whether only the start of the corpus was read

    def record_used_column(self, name: str) -> None:
        if name not in self.columns:
            self.columns.append(name)

    def record_unused_column(self, name: str, place: str, advice: str | None = None) -> None:
        """Record that a column is not used for training, in order to warn about it later."""
        if len(self.unused) < _MAX_UNUSED_COLUMNS:
            self.unused.setdefault(name, (place, advice or _UNUSED_COLUMN_ADVICE))

    def record_template(self, description: str) -> None:
        if description not in self.templates:
            self.templates.append(description)

    def skip(self, reason: str, place: str) -> None:
        """Count a skipped row or file. The first word of `reason` (`row without text`) is pluralized when printed."""
        count, first_location = self.skipped.get(reason, (0, place))
        self.skipped[reason] = (count + 1, first_location)

    def warn(self, kind: str, warning: str) -> None:
        """Record `warning`, unless a warning of the same `kind`, such as "cache", is already recorded."""
        self.warnings.setdefault(kind, warning)

    def add_chat_warning(self, warning: str, place: str) -> None:
        """Count one occurrence of `warning`. Texts may vary per row, so only `_MAX_CHAT_WARNINGS` of them are kept."""
        if isinstance(warning, Violation):
            self.checks[str(warning)] = warning.check
        if warning in self.doubts or warning in self.checks or len(self.doubts) < _MAX_CHAT_WARNINGS:
            count, first_location = self.doubts.get(warning, (0, place))
            self.doubts[warning] = (count + 1, first_location)

    def describe_chat_warnings(self) -> list[str]:
        """Return the warnings as messages such as `in 3 conversations (first: a.jsonl, line 7), ...`."""
        messages = []
        for warning, (count, first_location) in self.doubts.items():
            text = f"in {pluralize(count, 'conversation')} ({_format_first_location(count, first_location)}), {warning}"
            messages.append(Violation(text, self.checks[warning]) if warning in self.checks else text)
        return messages

    def describe_skipped(self) -> str:
        """Return log text such as `; skipped 2 rows without text (...)`, or "" if nothing was skipped."""
        descriptions = []
        for reason, (count, first_location) in self.skipped.items():
            noun, _, cause = reason.partition(" ")
            descriptions.append(f"{pluralize(count, noun)} {cause} ({_format_first_location(count, first_location)})")
        return f"; skipped {', '.join(descriptions)}" if descriptions else ""


def describe_unused(*all_stats: ReadStats) -> list[str]:
    """Return warnings about dataset columns that training ignores. Columns with the same suggested fix share one."""
    unused_columns: dict[str, tuple[str, str]] = {}
    for stats in all_stats:
        for name, location_and_advice in stats.unused.items():
            unused_columns.setdefault(name, location_and_advice)
    warnings = []
    for advice in dict.fromkeys(advice for _, advice in unused_columns.values()):
        names = [name for name in unused_columns if unused_columns[name][1] == advice]
        first_location, _ = unused_columns[names[0]]
        quoted_names = join_with_and([describe(name) for name in names])
        subject = f"the column {quoted_names} is" if len(names) == 1 else f"the columns {quoted_names} are"
        warnings.append(f"{first_location}: {subject} not used; {advice}")
    return warnings


def _format_first_location(count: int, first_location: str) -> str:
    return first_location if count == 1 else f"first: {first_location}"


def is_empty(value: Any) -> bool:
    """Return whether a value is None, blank, an empty list or NaN, which pandas writes for missing values."""
    if isinstance(value, str):
        return not value.strip()
    return value is None or value == [] or (isinstance(value, float) and math.isnan(value))


def has_text(value: Any) -> bool:
    """Return whether a value is or contains text. Numbers and bools do not count, even as CSV strings."""
    if isinstance(value, str):
        return not (is_empty(value) or is_number(value) or value.strip().lower() in BOOLEAN_VALUES)
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return any(not is_empty(item) if isinstance(item, str) else has_text(item) for item in value)
    return value is UnreadValue.TEXT or isinstance(value, bytes)


def without_surrogates(text: str) -> str:
    """Replace lone surrogates, which UTF-8 cannot encode. JSON contains them if a text was cut inside an emoji."""
    return text if text.isascii() else _SURROGATE.sub("\ufffd", text)
