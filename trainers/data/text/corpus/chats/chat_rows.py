"""The conversation in a row: its messages or its prompt and answer, and the columns that belong to them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from gosgd.trainers.data.files.column_names import normalize_name
from gosgd.trainers.data.text.corpus import columns as known
from gosgd.trainers.data.text.corpus.chats.messages import (
    ROLE_VARIANTS,
    ROLES,
    WEIGHT_KEYS,
    is_answer,
    message_list,
    messages_of,
    parsed,
    role_of,
    tools_of,
)
from gosgd.trainers.data.text.corpus.columns import Columns
from gosgd.trainers.data.text.corpus.document_types import Conversation, Form, Message, ReadStats, is_empty
from gosgd.utils.errors import UserError, describe

MOST_MESSAGES = 10_000
"""Many templates need a time that grows with the square of the number of messages."""
_TRUTH_VALUES = {"true": True, "false": False}


def conversation_in(
    main: Any, prompt: Any, others: dict[str, Any], columns: Columns, place: str, account: ReadStats
) -> Conversation | None:
    """Return the conversation of a row, or None if the row is skipped.

    Args:
        main, prompt: the values of the two `columns`.
        others: the values of the other columns that are not empty. Those that are used are removed.

    Raises:
        UserError: a value has the wrong form.
    """
    row = _Row(others, place, account)
    if row.is_rejected():
        account.skip("row with a rejected answer", place)
        return None
    if columns.prompt is None:
        return row.whole_chat(_entries(main, columns.main, place), columns)
    if not row.has_prompt(prompt, columns):
        account.skip("row without a prompt", place)
        return None
    return row.pair(prompt, main, columns)


def _entries(value: Any, column: str, place: str) -> list[Any]:
    entries = parsed(value, place)
    if not isinstance(entries, list):
        written = " as JSON or as a Python literal" if isinstance(entries, str) else ""
        raise UserError(
            f"{place}: got {describe(entries)} in {column!r}, expected a list of messages{written}; correct it, or set"
            " data.column"
        )
    return entries


def _repeats(answered: list[Any], asked: list[Any]) -> bool:
    """Return whether the column of the answer has the whole conversation, as in many data sets of preferences."""
    return all(message in answered for message in asked) and role_of(answered[0]) != "assistant"


def _truth(value: Any) -> bool | None:
    """Return the value of a Boolean, which CSV holds as text, or None for other values."""
    return value if isinstance(value, bool) else _TRUTH_VALUES.get(str(value).strip().lower())


def _weight(value: Any) -> float | None:
    truth = _truth(value)
    try:
        return float(value if truth is None else truth)
    except (TypeError, ValueError, OverflowError):
        return None


class _Row:
    """Builds a conversation, and removes the columns that it uses from `unused`."""

    def __init__(self, unused: dict[str, Any], place: str, account: ReadStats) -> None:
        self._unused = unused
        self._place = place
        self._account = account

    def _find(self, names: Sequence[str]) -> str | None:
        """Return the file's spelling of the first of the columns that has a value and is not used yet."""
        return next(iter(known.named(self._unused, names)), None)

    def _take(self, names: Sequence[str]) -> Any:
        name = self._find(names)
        if name is None:
            return None
        self._account.use_column(name)
        return self._unused.pop(name)

    def is_rejected(self) -> bool:
        """Return whether a rating excludes the row. A `label` of 0 may be a class, so it has to be `false`."""
        rejected = False
        for name in known.named(self._unused, known.RATING):
            value = self._unused[name]
            rating = _weight(value) if normalize_name(name) == "weight" else _truth(value)
            if rating in (0, 1):
                self._take([name])
                rejected = rejected or not rating
        return rejected

    def has_prompt(self, prompt: Any, columns: Columns) -> bool:
        if columns.pair == known.PLAIN_PAIR and isinstance(prompt, str):
            return True  # an empty prompt asks for a whole text
        return not is_empty(prompt) or self._has_input(columns)

    def _has_input(self, columns: Columns) -> bool:
        return columns.is_known_pair and self._find(known.INPUT) is not None

    def whole_chat(self, entries: list[Any], columns: Columns) -> Conversation:
        """Return the conversation of a list of messages. In data of preferences, its answer has a column of its own."""
        chosen = self._find(known.CHOSEN)
        if chosen is not None and message_list(entries, self._place) and not is_answer(entries[-1]):
            return self.pair(entries, self._take([chosen]), Columns(chosen, prompt=columns.main))
        return self.chat(entries, len(entries))

    def pair(self, prompt: Any, answer: Any, columns: Columns) -> Conversation:
        """Return the conversation of a prompt and its answer. Each is a text, a message or a list of messages."""
        asked = self._as_messages(prompt, columns)
        answered = self._as_messages(answer, columns)
        form: Form = "instruction" if asked is None and answered is None else "chat"
        if form == "instruction" and columns.pair == known.PLAIN_PAIR and self._find(known.SYSTEM) is None:
            form = "completion"
        if answered is None:
            answered = [{"role": "assistant", "content": self._text(answer, columns.main)}]
        elif _repeats(answered, asked or [{"role": "user", "content": prompt}]):
            return self.chat(answered, len(answered))
        if asked is None:
            parts = [prompt, self._take(known.INPUT) if form != "completion" and self._has_input(columns) else None]
            names = [columns.names[0], "input"]
            texts = [self._text(part, name) for part, name in zip(parts, names, strict=True) if not is_empty(part)]
            asked = [{"role": "user", "content": "\n\n".join(texts)}]
        history = [] if form == "completion" else self._history()
        entries = [*history, *asked, *answered]
        return self.chat(entries, len(entries) if history else len(answered), form)

    def _as_messages(self, value: Any, columns: Columns) -> list[Any] | None:
        if not isinstance(value, str):
            return message_list([value] if isinstance(value, dict) else value, self._place)
        if columns.pair[1] in known.CHOSEN and value.lstrip().startswith("{"):
            value = f"[{value}]"  # a single message in CSV
        # A text may be the JSON of messages, as in CSV. But an instruction may also ask for an answer in JSON.
        entries = None if columns.pair[0] == "instruction" else message_list(value, self._place)
        return entries if entries and role_of(entries[0]) in (*ROLES, *ROLE_VARIANTS) else None

    def _text(self, value: Any, column: str) -> str:
        if not isinstance(value, str | int | float):
            raise UserError(f"{self._place}: got {describe(value)} in {column!r}, expected text or messages")
        return value if isinstance(value, str) else json.dumps(value)

    def _history(self) -> list[Any]:
        """Return the earlier turns of Alpaca's format, which are pairs of a question and its answer."""
        history = parsed(self._take(known.HISTORY), self._place) or []
        if message_list(history, self._place):
            return list(history)
        if not isinstance(history, list) or not all(isinstance(pair, list) and len(pair) == 2 for pair in history):
            raise UserError(f"{self._place}: got {describe(history)} in 'history', expected pairs [question, answer]")
        roles = ("user", "assistant")
        return [{"role": role, "content": text} for pair in history for role, text in zip(roles, pair, strict=True)]

    def chat(self, entries: list[Any], trained: int, form: Form = "chat") -> Conversation:
        """Return the conversation of the entries. Only the answers among the last `trained` may count in the loss."""
        place = self._place
        if len(entries) > MOST_MESSAGES:
            raise UserError(
                f"{place}: got {len(entries):,} messages, expected at most {MOST_MESSAGES:,}; split the conversation"
            )
        converted = [messages_of(entry, f"{place}, message {at}") for at, entry in enumerate(entries, start=1)]
        messages = [message for of_entry in converted for message in of_entry]
        trained = sum(map(len, converted[len(entries) - trained :]))
        for role in dict.fromkeys(message["role"] for message in messages):
            if role not in ROLES and role not in ROLE_VARIANTS:
                self._account.doubt(
                    f"the role {describe(role)} is not in the loss; give answers the role `assistant`", place
                )
        if form == "completion":
            return Conversation(messages, frozenset([1]), place, form)
        self._add_system_prompt(messages)
        is_share_gpt = any(isinstance(entry, dict) and "from" in entry for entry in entries)
        has_bare_functions = is_share_gpt or form == "instruction" or self._find(["tools"]) is None
        tools = tools_of(self._take(known.TOOLS), place, wrap=has_bare_functions)
        answers = self._trained_answers(messages, len(messages) - trained)
        return Conversation(messages, answers, place, form, tools, self._template_options())

    def _add_system_prompt(self, messages: list[Message]) -> None:
        name = self._find(known.SYSTEM)
        if name is None:
            return
        given = self._unused[name]
        entry = given if isinstance(given, dict) else {"content": given}
        system, *_ = messages_of(entry | {"role": "system"}, f"{self._place}, column {name!r}")
        if not messages or messages[0]["role"] not in ("system", "developer"):
            messages.insert(0, system)
        if messages[0]["content"] == system["content"]:
            self._take([name])

    def _trained_answers(self, messages: list[Message], first: int) -> frozenset[int]:
        answers = set()
        weights: set[float | None] = set()
        for number, message in enumerate(messages):
            if message["role"] == "assistant" and number >= first:
                own = {_weight(message[key]) for key in WEIGHT_KEYS if key in message}
                weights |= own
                if 0 not in own:
                    answers.add(number)
        if weights - {0, 1}:
            self._account.doubt("an answer has a weight other than 0 or 1, and is trained with weight 1", self._place)
        return frozenset(answers)

    def _template_options(self) -> dict[str, Any] | None:
        options = parsed(self._take(known.TEMPLATE_OPTIONS), self._place)
        if options is not None and not isinstance(options, dict):
            raise UserError(f"{self._place}: got {describe(options)} in 'chat_template_kwargs', expected an object")
        return options
