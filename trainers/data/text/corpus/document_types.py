"""The documents that the readers of a corpus return, and the account of what they have read."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from gosgd.trainers.data.files.formats import Format
from gosgd.trainers.data.summary_line import counted


class Conversation(NamedTuple):
    """The messages of a chat.

    Attributes:
        messages: each has a `role` and a `content`.
        tools: descriptions of functions for the chat template.
        place: file and line, for error messages.
    """

    messages: list[dict[str, Any]]
    tools: list[Any] | None
    place: str


class Text(NamedTuple):
    """A text in blocks, so that a file need not fit into memory. They must be read before the next document."""

    blocks: Iterable[str]


Document = Text | Conversation


@dataclass(frozen=True)
class ReadOptions:
    """The keys of the configuration that determine the documents.

    Attributes:
        as_bytes: whether each byte is a token. Text files then keep their line ends, and need not be valid UTF-8.
    """

    column: str | None
    encoding: str | None
    format: Format | None
    as_bytes: bool


@dataclass
class Account:
    """What was read and skipped. The cache stores it with the tokens.

    Attributes:
        columns: the columns from which the documents were taken.
        skipped: for each reason, the number of files or rows and the first of them.
        splits: all splits of a data set on the Hub.
    """

    files: int = 0
    documents: int = 0
    columns: list[str] = field(default_factory=list)
    skipped: dict[str, tuple[int, str]] = field(default_factory=dict)
    warnings: dict[str, str] = field(default_factory=dict)
    splits: list[str] = field(default_factory=list)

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

    def describe_skipped(self) -> str:
        """Return what was skipped as the end of a sentence, or an empty text."""
        parts = []
        for reason, (count, first) in self.skipped.items():
            noun, _, cause = reason.partition(" ")
            example = first if count == 1 else f"first: {first}"
            parts.append(f"{counted(count, noun)} {cause} ({example})")
        return f"; skipped {', '.join(parts)}" if parts else ""
