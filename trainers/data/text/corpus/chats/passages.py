"""Finds where a template has put the text of each message.

A search would confuse an answer with a question that has the same words. So the messages are formatted a second time,
with a numbered tag before and after each passage.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

from gosgd.trainers.data.text.corpus.chats.chat_template import Span
from gosgd.trainers.data.text.corpus.document_types import Message

Kind = Literal["content", "reasoning", "tool call", "argument"]

# Digits pass through the filters of templates, such as `tojson` and `upper`. The first one occurs only once in the
# prefix, so the digits of a message cannot shift a match.
_PREFIX = "80319742650713"
_TAG = re.compile(_PREFIX + r"(\d{8})([01])")
_READ_BY_TEMPLATES = re.compile(r"(</?think>|</?tool_response>)")
"""Templates split the content at these texts, or test whether it begins with one."""


@dataclass
class Passage:
    """A text of a message that templates keep together, without outer spaces. Of a tool call it is the name.

    Attributes:
        message: the number of the message.
        places: in the formatted conversation. There are none if the template drops the passage.
    """

    message: int
    kind: Kind
    text: str
    places: list[Span] = field(default_factory=list)


class TaggedMessages:
    """The passages of messages.

    Attributes:
        messages: copies with the tags.
    """

    def __init__(self, messages: list[Message]) -> None:
        self.passages: list[Passage] = []
        self.messages = [self._tagged_message(number, message) for number, message in enumerate(messages)]

    def _tagged_message(self, number: int, message: Message) -> Message:
        tagged = dict(message)
        if "reasoning_content" in message:
            tagged["reasoning_content"] = self._tagged_parts(number, "reasoning", message["reasoning_content"])
        if content := message["content"]:
            start = content.rfind("</think>") if message["role"] == "assistant" else -1
            reasoning, rest = content[: max(start, 0)], content[max(start, 0) :]
            tagged["content"] = self._tagged_parts(number, "reasoning", reasoning)
            tagged["content"] += self._tagged_parts(number, "content", rest)
        if "tool_calls" in message:
            tagged["tool_calls"] = [self._tagged_call(number, call) for call in message["tool_calls"]]
        return tagged

    def _tagged_call(self, number: int, call: dict[str, Any]) -> dict[str, Any]:
        name = self._tagged(number, "tool call", call["function"]["name"])
        arguments = call["function"]["arguments"]
        if isinstance(arguments, dict):
            arguments = {
                key: self._tagged(number, "argument", value) if isinstance(value, str) else value
                for key, value in arguments.items()
            }
        return call | {"function": {"name": name, "arguments": arguments}}

    def _tagged_parts(self, number: int, kind: Kind, text: str) -> str:
        parts = _READ_BY_TEMPLATES.split(text)
        parts[::2] = [self._tagged(number, kind, part) for part in parts[::2]]
        return "".join(parts)

    def _tagged(self, number: int, kind: Kind, text: str) -> str:
        core = text.strip()
        if not core:
            return text
        tag = f"{_PREFIX}{len(self.passages):08d}"
        self.passages.append(Passage(number, kind, core))
        start = len(text) - len(text.lstrip())
        return f"{text[:start]}{tag}0{core}{tag}1{text[start + len(core) :]}"

    def locate(self, text: str, tagged_text: str) -> None:
        """Set the places of the passages in `text`, from the text of the tagged messages."""
        untagged = _TAG.sub("", tagged_text)
        # The texts differ if a template prints the time, or reacts to the words of a message.
        same_start = len(text) if untagged == text else _common_length(text, untagged)
        same_end = _common_length(text[same_start:][::-1], untagged[same_start:][::-1])
        shift = len(text) - len(untagged)
        searched = same_start
        for passage, start, end in self._tagged_places(tagged_text):
            if end <= same_start:
                passage.places.append((start, end))
            elif start >= len(untagged) - same_end:
                passage.places.append((start + shift, end + shift))
            elif (found := text.find(untagged[start:end], min(start, searched))) >= 0:
                searched = found + end - start
                passage.places.append((found, searched))

    def _tagged_places(self, tagged_text: str) -> Iterator[tuple[Passage, int, int]]:
        """Return each passage that has both of its tags, with its place in the text without tags."""
        removed = 0
        opened = None
        start = 0
        for tag in _TAG.finditer(tagged_text):
            number, position = int(tag[1]), tag.start() - removed
            removed += len(tag[0])
            if tag[2] == "0":
                opened, start = number, position
            elif number == opened and number < len(self.passages):
                yield self.passages[number], start, position

    def after_last_passage(self, tagged_text: str) -> tuple[int, str]:
        """Take the text of some tagged messages. Return where its last passage ends in the conversation, and the rest.

        If it has no passage of the conversation, the position is 0 and the rest is the whole text.
        """
        tag = _TAG.match(tagged_text, max(0, tagged_text.rfind(_PREFIX)))
        if tag is None or int(tag[1]) >= len(self.passages):
            return 0, tagged_text
        # Some templates repeat the name of a tool.
        places = self.passages[int(tag[1])].places[: tagged_text.count(tag[0])]
        return (places[-1][1], tagged_text[tag.end() :]) if places else (0, tagged_text)


def _common_length(one: str, other: str) -> int:
    return len(os.path.commonprefix([one, other]))  # noqa: RUF071 (these are no paths)
