"""Forms of conversation for the comparison of chat templates. Each text is a word that says what it is."""

from collections.abc import Sequence
from typing import Any, NamedTuple

Row = dict[str, Any]

WRITTEN = r"Answer\d|Thought\d|Value\d"
"""The words that the model must write. All others must not be in the loss."""
WORDS = WRITTEN + r"|Question\d|Rule\d|Result\d|Rejected\d"


class Form(NamedTuple):
    """A row of a data set.

    Attributes:
        rewritten: the same conversation in other spellings that templates read, each after the reason for it.
    """

    row: Row
    rewritten: Sequence[tuple[str, Row]] = ()


def _chat(*messages: Row, **columns: Any) -> Row:
    return {"messages": list(messages), **columns}


def _user(number: int) -> Row:
    return {"role": "user", "content": f"Question{number}?"}


def _answer(number: int, **keys: Any) -> Row:
    return {"role": "assistant", "content": f"Answer{number}.", **keys}


def _inline(number: int) -> Row:
    return {"role": "assistant", "content": f"<think>\nThought{number}.\n</think>\n\nAnswer{number}."}


def _by_key(number: int) -> Row:
    return _answer(number, reasoning_content=f"Thought{number}.")


def _calls(*numbers: int, as_text: bool = False, content: str | None = "") -> Row:
    calls = []
    for number in numbers:
        arguments = f'{{"word": "Value{number}"}}' if as_text else {"word": f"Value{number}"}
        function = {"name": "look_up", "arguments": arguments}
        calls.append({"id": f"call0000{number}", "type": "function", "function": function})
    return {"role": "assistant", "content": content, "tool_calls": calls}


def _result(number: int) -> Row:
    return {"role": "tool", "name": "look_up", "tool_call_id": f"call0000{number}", "content": f"Result{number}"}


_WORD = {"type": "object", "properties": {"word": {"type": "string", "description": "A word."}}, "required": ["word"]}
_TOOLS = [{"type": "function", "function": {"name": "look_up", "description": "Finds a word.", "parameters": _WORD}}]
_SYSTEM = {"role": "system", "content": "Rule1."}
_REASONING = "the reasoning is given in the form that the template reads"
_CALLS = "the tool call is given in the form that the template reads"


def _with_calls(numbers: list[int], *following: Row, as_text: bool = False) -> Form:
    def row(as_text: bool, content: str | None) -> Row:
        return _chat(_user(1), _calls(*numbers, as_text=as_text, content=content), *following, tools=_TOOLS)

    return Form(row(as_text, ""), [(_CALLS, row(text, content)) for text in (False, True) for content in ("", None)])


FORMS = {
    "one turn": Form(_chat(_user(1), _answer(1))),
    "system prompt": Form(_chat(_SYSTEM, _user(1), _answer(1))),
    "three turns": Form(_chat(_user(1), _answer(1), _user(2), _answer(2), _user(3), _answer(3))),
    "last question unanswered": Form(_chat(_user(1), _answer(1), _user(2))),
    "spaces and Unicode": Form(
        _chat({"role": "user", "content": " Question1 東京?\n"}, {"role": "assistant", "content": "\nAnswer1 é 😀 \n"})
    ),
    "developer": Form(
        _chat(_SYSTEM | {"role": "developer"}, _user(1), _answer(1)),
        [("the role developer becomes system", _chat(_SYSTEM, _user(1), _answer(1)))],
    ),
    "weight 0": Form(_chat(_user(1), _answer(1, content="Rejected1.", weight=0), _user(2), _answer(2))),
    "reasoning in the content": Form(_chat(_user(1), _inline(1)), [(_REASONING, _chat(_user(1), _by_key(1)))]),
    "reasoning in a key": Form(_chat(_user(1), _by_key(1)), [(_REASONING, _chat(_user(1), _inline(1)))]),
    "reasoning in two turns": Form(
        _chat(_user(1), _inline(1), _user(2), _inline(2)),
        [(_REASONING, _chat(_user(1), _by_key(1), _user(2), _by_key(2)))],
    ),
    "tool call": _with_calls([1]),
    "arguments as text": _with_calls([1], as_text=True),
    "tool call and answer": _with_calls([1], _result(1), _answer(1)),
    "two tool calls": _with_calls([1, 2], _result(1), _result(2), _answer(1), _user(2), _answer(2)),
}
