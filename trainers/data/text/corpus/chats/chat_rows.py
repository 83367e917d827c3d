"""Builds a conversation from a dataset row: its messages or prompt/answer pair, and any system prompt or tools."""

import json
from collections.abc import Sequence
from typing import Any

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.text.corpus import columns as known
from gosgd.trainers.data.text.corpus.chats.messages import (
    ROLE_FALLBACKS,
    ROLES,
    WEIGHT_KEYS,
    convert_entry,
    convert_tools,
    get_role,
    is_assistant_message,
    message_list,
    parse_nested,
)
from gosgd.trainers.data.text.corpus.columns import Columns
from gosgd.trainers.data.text.corpus.document_types import (
    Conversation,
    ConversationFormat,
    Message,
    ReadStats,
    is_empty,
)
from gosgd.utils.checks import Violation
from gosgd.utils.errors import UserError, describe

MAX_MESSAGES = 10_000
"""Maximum conversation length, because many chat templates take quadratic time in the number of messages."""
_BOOL_STRINGS = {"true": True, "false": False}


def row_to_conversation(
    main_cell: Any, prompt: Any, others: dict[str, Any], columns: Columns, place: str, stats: ReadStats
) -> Conversation | None:
    """Return the conversation of a row, or None if the row is skipped.

    Args:
        main_cell: the cell that holds the message list or the answer.
        others: the row's remaining non-empty cells by column name. Those used, such as `system`, are popped from it.
    """
    builder = _ConversationBuilder(others, place, stats)
    if builder.is_rejected():
        stats.skip("row with a rejected answer", place)
        return None
    if columns.prompt is None:
        return builder.build_from_messages(_parse_message_list(main_cell, columns.main, place), columns)
    if not builder.has_prompt(prompt, columns):
        stats.skip("row without a prompt", place)
        return None
    return builder.pair(prompt, main_cell, columns)


def _parse_message_list(value: Any, column: str, location: str) -> list[Any]:
    entries = parse_nested(value, location)
    if not isinstance(entries, list):
        format_hint = " as JSON or as a Python literal" if isinstance(entries, str) else ""
        raise UserError(
            f"{location}: got {describe(entries)} in {column!r}, expected a list of messages{format_hint}; correct"
            " it, or set data.column"
        )
    return entries


def _answer_repeats_prompt(answer_messages: list[Any], prompt_messages: list[Any]) -> bool:
    """Return whether the answer column repeats the prompt messages, as in many preference datasets."""
    return (
        all(message in answer_messages for message in prompt_messages) and get_role(answer_messages[0]) != "assistant"
    )


def _parse_bool(value: Any) -> bool | None:
    """Parse a bool or a `true`/`false` string from CSV. Return None for any other value."""
    return value if isinstance(value, bool) else _BOOL_STRINGS.get(str(value).strip().lower())


def _parse_weight(value: Any) -> float | None:
    bool_value = _parse_bool(value)
    try:
        return float(value if bool_value is None else bool_value)
    except TypeError, ValueError, OverflowError:
        return None


class _ConversationBuilder:
    """Builds a conversation from a dataset row. Columns it reads are popped from `unused`; the rest can be reported."""

    def __init__(self, unused: dict[str, Any], place: str, stats: ReadStats) -> None:
        self._unused_columns = unused
        self._location = place
        self._stats = stats

    def _find_column(self, names: Sequence[str]) -> str | None:
        """Return the name of the first not yet used column that matches one of `names`, ignoring case; else None."""
        return next(iter(known.match_names(self._unused_columns, names)), None)

    def _pop_column(self, names: Sequence[str]) -> Any:
        name = self._find_column(names)
        if name is None:
            return None
        self._stats.record_used_column(name)
        return self._unused_columns.pop(name)

    def is_rejected(self) -> bool:
        """Return whether a rating column marks the answer as bad: `weight` is 0, or `label` or `kto_tag` is false."""
        has_bad_rating = False
        for name in known.match_names(self._unused_columns, known.RATING_COLUMNS):
            value = self._unused_columns[name]
            rating = _parse_weight(value) if normalize_name(name) == "weight" else _parse_bool(value)
            if rating in (0, 1):
                self._pop_column([name])
                has_bad_rating = has_bad_rating or not rating
        return has_bad_rating

    def has_prompt(self, prompt: Any, columns: Columns) -> bool:
        if columns.pair == known.PROMPT_COMPLETION_PAIR and isinstance(prompt, str):
            return True  # an empty prompt is valid and trains unconditional generation
        return not is_empty(prompt) or self._has_input_column(columns)

    def _has_input_column(self, columns: Columns) -> bool:
        return columns.is_known_pair and self._find_column(known.INPUT_COLUMNS) is not None

    def build_from_messages(self, entries: list[Any], columns: Columns) -> Conversation:
        """Build a conversation from a message list, appending the `chosen` answer of a preference dataset."""
        chosen_col = self._find_column(known.CHOSEN_COLUMNS)
        if chosen_col is not None and message_list(entries, self._location) and not is_assistant_message(entries[-1]):
            return self.pair(entries, self._pop_column([chosen_col]), Columns(chosen_col, prompt=columns.main))
        return self.chat(entries, len(entries))

    def pair(self, prompt: Any, answer: Any, columns: Columns) -> Conversation:
        """Return the conversation of a prompt and its answer. Each is a text, a message or a list of messages."""
        prompt_messages = self._as_messages(prompt, columns)
        answer_messages = self._as_messages(answer, columns)
        form: ConversationFormat = "instruction" if prompt_messages is None and answer_messages is None else "chat"
        if (
            form == "instruction"
            and columns.pair == known.PROMPT_COMPLETION_PAIR
            and self._find_column(known.SYSTEM_COLUMNS) is None
        ):
            form = "completion"
        if answer_messages is None:
            answer_messages = [{"role": "assistant", "content": self._cell_to_text(answer, columns.main)}]
        elif _answer_repeats_prompt(answer_messages, prompt_messages or [{"role": "user", "content": prompt}]):
            return self.chat(answer_messages, len(answer_messages))
        if prompt_messages is None:
            parts = [
                prompt,
                self._pop_column(known.INPUT_COLUMNS)
                if form != "completion" and self._has_input_column(columns)
                else None,
            ]
            names = [columns.names[0], "input"]
            texts = [
                self._cell_to_text(part, name) for part, name in zip(parts, names, strict=True) if not is_empty(part)
            ]
            prompt_messages = [{"role": "user", "content": "\n\n".join(texts)}]
        history = [] if form == "completion" else self._history_messages()
        entries = [*history, *prompt_messages, *answer_messages]
        return self.chat(entries, len(entries) if history else len(answer_messages), form)

    def _as_messages(self, value: Any, columns: Columns) -> list[Any] | None:
        if not isinstance(value, str):
            return message_list([value] if isinstance(value, dict) else value, self._location)
        if columns.pair[1] in known.CHOSEN_COLUMNS and value.lstrip().startswith("{"):
            value = f"[{value}]"  # wrap a single JSON-encoded message from a CSV cell in a list
        # A string may hold JSON-encoded messages, except in Alpaca-style `instruction` rows, where JSON is just text.
        entries = None if columns.pair[0] == "instruction" else message_list(value, self._location)
        return entries if entries and get_role(entries[0]) in (*ROLES, *ROLE_FALLBACKS) else None

    def _cell_to_text(self, value: Any, column: str) -> str:
        if not isinstance(value, str | int | float):
            raise UserError(f"{self._location}: got {describe(value)} in {column!r}, expected text or messages")
        return value if isinstance(value, str) else json.dumps(value)

    def _history_messages(self) -> list[Any]:
        """Convert Alpaca's `history` column of [question, answer] pairs to messages."""
        history = parse_nested(self._pop_column(known.HISTORY_COLUMNS), self._location) or []
        if message_list(history, self._location):
            return list(history)
        if not isinstance(history, list) or not all(isinstance(pair, list) and len(pair) == 2 for pair in history):
            raise UserError(
                f"{self._location}: got {describe(history)} in 'history', expected pairs [question, answer]"
            )
        roles = ("user", "assistant")
        return [{"role": role, "content": text} for pair in history for role, text in zip(roles, pair, strict=True)]

    def chat(self, entries: list[Any], trained: int, form: ConversationFormat = "chat") -> Conversation:
        """Build a conversation from raw messages. The loss covers only answers among the last `trained` messages."""
        location = self._location
        if len(entries) > MAX_MESSAGES:
            raise UserError(
                f"{location}: got {len(entries):,} messages, expected at most {MAX_MESSAGES:,}; split the conversation"
            )
        message_groups = [
            convert_entry(entry, f"{location}, message {index}") for index, entry in enumerate(entries, start=1)
        ]
        messages = [message for entry_messages in message_groups for message in entry_messages]
        trained = sum(map(len, message_groups[len(entries) - trained :]))
        for role in dict.fromkeys(message["role"] for message in messages):
            if role not in ROLES and role not in ROLE_FALLBACKS:
                self._stats.add_chat_warning(
                    f"the role {describe(role)} is not in the loss; give answers the role `assistant`", location
                )
        if form == "completion":
            return Conversation(messages, frozenset([1]), location, form)
        self._add_system_prompt(messages)
        is_share_gpt = any(isinstance(entry, dict) and "from" in entry for entry in entries)
        has_bare_functions = is_share_gpt or form == "instruction" or self._find_column(["tools"]) is None
        tools = convert_tools(self._pop_column(known.TOOL_COLUMNS), location, wrap=has_bare_functions)
        answer_ids = self._answer_indices_in_loss(messages, len(messages) - trained)
        return Conversation(messages, answer_ids, location, form, tools, self._template_options())

    def _add_system_prompt(self, messages: list[Message]) -> None:
        name = self._find_column(known.SYSTEM_COLUMNS)
        if name is None:
            return
        raw_prompt = self._unused_columns[name]
        entry = raw_prompt if isinstance(raw_prompt, dict) else {"content": raw_prompt}
        system_message, *_ = convert_entry(entry | {"role": "system"}, f"{self._location}, column {name!r}")
        if not messages or messages[0]["role"] not in ("system", "developer"):
            messages.insert(0, system_message)
        if messages[0]["content"] == system_message["content"]:
            self._pop_column([name])

    def _answer_indices_in_loss(self, messages: list[Message], first_trained: int) -> frozenset[int]:
        answer_ids = set()
        weights: set[float | None] = set()
        for index, message in enumerate(messages):
            if message["role"] == "assistant" and index >= first_trained:
                message_weights = {_parse_weight(message[key]) for key in WEIGHT_KEYS if key in message}
                weights |= message_weights
                if 0 not in message_weights:
                    answer_ids.add(index)
        if weights - {0, 1}:
            problem = "an answer has a weight other than 0 or 1, which would count as 1; round the weights"
            self._stats.add_chat_warning(Violation(problem, "altered_chats"), self._location)
        return frozenset(answer_ids)

    def _template_options(self) -> dict[str, Any] | None:
        options = parse_nested(self._pop_column(known.TEMPLATE_KWARGS_COLUMNS), self._location)
        if options is not None and not isinstance(options, dict):
            raise UserError(f"{self._location}: got {describe(options)} in 'chat_template_kwargs', expected an object")
        return options
