"""Detects which dataset columns hold the text, the conversation, or the prompt and answer."""

import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.text.corpus.document_types import ReadOptions, has_text
from gosgd.utils.errors import UserError, clip, suggestion

CHAT_COLUMNS = ("messages", "conversations")
_RARE_CHAT_COLUMNS = ("conversation", "chat", "dialog", "dialogue", "contents")
PROMPT_COMPLETION_PAIR = ("prompt", "completion")
"""Prompt-completion columns, which are concatenated without a chat template."""
_PROMPT_ANSWER_PAIRS = (
    PROMPT_COMPLETION_PAIR,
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
INPUT_COLUMNS = ("input", "context")
HISTORY_COLUMNS = ("history",)
SYSTEM_COLUMNS = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
TOOL_COLUMNS = ("tools", "functions")
TEMPLATE_KWARGS_COLUMNS = ("chat_template_kwargs",)
RATING_COLUMNS = ("label", "kto_tag", "weight")
CHOSEN_COLUMNS = ("chosen",)
"""Column of preference datasets that holds the preferred answer."""
AUXILIARY_COLUMNS = (
    *INPUT_COLUMNS,
    *HISTORY_COLUMNS,
    *SYSTEM_COLUMNS,
    *TOOL_COLUMNS,
    *TEMPLATE_KWARGS_COLUMNS,
    *RATING_COLUMNS,
    *CHOSEN_COLUMNS,
)
"""Optional columns, such as a system prompt, tools or a rating, that are read along with a conversation's messages."""
_SIGNIFICANT_COLUMNS = (
    *AUXILIARY_COLUMNS,
    *("rejected", "rejected_response", "score", "rating", "reward", "labels"),
    *(
        "documents",
        "a",
        "b",
        "c",
        "d",
        "e",
    ),  # columns `a` to `e` usually hold the options of a multiple-choice question
)
_SIGNIFICANT_WORD = re.compile(
    r"(?<![a-z])(system|tool|function|reasoning|think|thought|cot(?![a-z])|weight|loss|mask|image|audio|video"
    r"|choice|option)"
)
_IGNORABLE_FIELDS = ("parallel_tool_calls", "tool_choice", "tool_call_id", "tool_name", "system_fingerprint")
_MESSAGE_METADATA_FIELDS = (
    *_IGNORABLE_FIELDS,
    "id",
    "name",
    "type",
    "model",
    "finish_reason",
    "stop_reason",
    "cache_control",
)
"""Metadata fields that LLM APIs add to messages, which can be ignored without a warning."""


class Columns(NamedTuple):
    """Names of the dataset columns that hold the training text, as spelled in the file."""

    main: str  # the column with the text, the conversation or the answer
    prompt: str | None = None

    @property
    def names(self) -> list[str]:
        """The column names, with the prompt column first."""
        return [self.main] if self.prompt is None else [self.prompt, self.main]

    @property
    def pair(self) -> tuple[str, ...]:
        """The lowercased column names, for comparison with known pairs such as ("instruction", "output")."""
        return tuple(map(normalize_name, self.names))

    @property
    def is_known_pair(self) -> bool:
        """Whether these are the prompt and answer columns of a known format such as Alpaca."""
        return self.pair in _PROMPT_ANSWER_PAIRS


class MissingColumnError(UserError):
    """Raised when a file has no usable text or conversation column."""

    def __init__(self, where: object, options: ReadOptions, found: Iterable[str], fix: str | None = None) -> None:
        names = list(found)
        got = f"the columns {clip(', '.join(map(repr, names)), 200)}" if names else "no columns"
        wanted_names = [name for name in (options.prompt_column, options.column) if name is not None]
        expected = " and ".join(map(repr, wanted_names)) or "'text' or 'messages'"
        if options.prompt_column is not None and options.column is None:
            expected += " and a column of answers"
        fix = fix or (
            "set data.column to the one with the text, data.prompt_column and data.column to those with questions and"
            " answers, or data.format=text to train on the file as it is"
        )
        if {"role", "content"} <= set(names) or {"from", "value"} <= set(names):
            fix = 'these are single messages: save each conversation as {"messages": [...]}'
        missing_name = next((name for name in wanted_names if not match_names(names, [name])), "text")
        # Keep columns with a known purpose out of the "did you mean" hint, or `context` would be suggested for `text`.
        candidates = [name for name in names if wanted_names or normalize_name(name) not in AUXILIARY_COLUMNS]
        super().__init__(f"{where}: got {got}, expected {expected}; {fix}{suggestion(missing_name, candidates)}")


def is_significant_field(name: str, value: Any) -> bool:
    """Return whether a message field could matter for training, so that ignoring it deserves a warning."""
    return normalize_name(name) not in _MESSAGE_METADATA_FIELDS and (has_text(value) or _has_significant_word(name))


def is_significant_column(name: str) -> bool:
    """Return whether a column's name, such as `reward`, suggests that the user should be warned if it is ignored."""
    return normalize_name(name) in _SIGNIFICANT_COLUMNS or _has_significant_word(name)


def _has_significant_word(name: str) -> bool:
    return normalize_name(name) not in _IGNORABLE_FIELDS and _SIGNIFICANT_WORD.search(normalize_name(name)) is not None


def match_names(names: Iterable[str], wanted: Iterable[str]) -> list[str]:
    """Return the `names` that occur in `wanted`, in its order. Case is ignored if there is no exact match."""
    names = list(names)
    matches = []
    for wanted_name in wanted:
        exact_matches = [name for name in names if name == wanted_name]
        matches += exact_matches or [name for name in names if normalize_name(name) == normalize_name(wanted_name)]
    return matches


def matching_columns(names: Iterable[str], options: ReadOptions) -> list[Columns]:
    """Return the columns or (prompt, answer) column pairs that could hold the training text, in order of preference."""
    names = list(names)
    if options.prompt_column is not None:
        answers = [answer for _, answer in _PROMPT_ANSWER_PAIRS] if options.column is None else [options.column]
        return _match_pairs(names, [(options.prompt_column, answer) for answer in answers])
    if options.column is not None:
        return [Columns(name) for name in match_names(names, [options.column])]
    matches = [Columns(name) for name in match_names(names, ["text", *CHAT_COLUMNS])]
    if options.is_data_set:
        matches += known_pairs(names)
        matches += [Columns(name) for name in match_names(names, _RARE_CHAT_COLUMNS)]
    return matches


def known_pairs(names: Sequence[str]) -> list[Columns]:
    """Return the (prompt, answer) column pairs in `names` that match a known dataset format."""
    return _match_pairs(names, _PROMPT_ANSWER_PAIRS)


def _match_pairs(names: Sequence[str], wanted_names: Iterable[tuple[str, str]]) -> list[Columns]:
    matches = []
    for prompt, answer in dict.fromkeys(wanted_names):
        matches += [
            Columns(answer_column, prompt_column)
            for prompt_column in match_names(names, [prompt])
            for answer_column in match_names(names, [answer])
        ]
    return [columns for columns in matches if columns.main != columns.prompt]


def needed_columns(where: object, names: Sequence[str], options: ReadOptions) -> list[str]:
    """Return only the columns needed for training, because the rest may be large (images, for example)."""
    matches = matching_columns(names, options)
    if not matches:
        raise MissingColumnError(where, options, names)
    needed_names = [*matches[0].names, *match_names(names, AUXILIARY_COLUMNS)]
    return [name for name in names if name in needed_names]
