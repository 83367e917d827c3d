"""Locates the text of each message in the output of a chat template.

A substring search could confuse an answer with a question that has the same words. Instead, the messages are rendered
a second time with numbered tags around each passage of text.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

from gosgd.trainers.data.text.corpus.chats.chat_template import Span
from gosgd.trainers.data.text.corpus.document_types import Message
from gosgd.utils.common_prefix import common_prefix_length

PassageKind = Literal["content", "reasoning", "tool call", "argument"]

# Start of the markers that are put around message text to find it in a chat template's output. Digits pass unchanged
# through Jinja filters such as `tojson`. The 8 occurs only once, so digits next to a marker cannot shift the match.
_TAG_PREFIX = "80319742650713"
_TAG_PATTERN = re.compile(_TAG_PREFIX + r"(\d{8})([01])")
_TEMPLATE_DELIMITERS = re.compile(r"(</?think>|</?tool_response>)")
"""Markup that chat templates split messages on. The text on each side of it is therefore located separately."""


@dataclass
class Passage:
    """A piece of a message to locate in the rendered chat: content, reasoning, or a tool call's name or argument."""

    message: int  # index of the message that contains this text
    kind: PassageKind
    text: str
    places: list[Span] = field(default_factory=list)  # character spans in the rendered chat; empty if not rendered


class TaggedMessages:
    """Copies of chat messages with numbered markers (tags) around their text, to find it in a template's output."""

    def __init__(self, messages: list[Message]) -> None:
        self.passages: list[Passage] = []
        self.messages = [self._tagged_message(message_index, message) for message_index, message in enumerate(messages)]

    def _tagged_message(self, message_index: int, message: Message) -> Message:
        message_copy = dict(message)
        if "reasoning_content" in message:
            message_copy["reasoning_content"] = self._tagged_parts(
                message_index, "reasoning", message["reasoning_content"]
            )
        if content := message["content"]:
            start = content.rfind("</think>") if message["role"] == "assistant" else -1
            reasoning, answer_text = content[: max(start, 0)], content[max(start, 0) :]
            message_copy["content"] = self._tagged_parts(message_index, "reasoning", reasoning)
            message_copy["content"] += self._tagged_parts(message_index, "content", answer_text)
        if "tool_calls" in message:
            message_copy["tool_calls"] = [self._tagged_call(message_index, call) for call in message["tool_calls"]]
        return message_copy

    def _tagged_call(self, message_index: int, call: dict[str, Any]) -> dict[str, Any]:
        name = self._tag_passage(message_index, "tool call", call["function"]["name"])
        arguments = call["function"]["arguments"]
        if isinstance(arguments, dict):
            arguments = {
                key: self._tag_passage(message_index, "argument", value) if isinstance(value, str) else value
                for key, value in arguments.items()
            }
        return call | {"function": {"name": name, "arguments": arguments}}

    def _tagged_parts(self, message_index: int, kind: PassageKind, text: str) -> str:
        parts = _TEMPLATE_DELIMITERS.split(text)
        parts[::2] = [self._tag_passage(message_index, kind, part) for part in parts[::2]]
        return "".join(parts)

    def _tag_passage(self, message_index: int, kind: PassageKind, text: str) -> str:
        stripped_text = text.strip()
        if not stripped_text:
            return text
        tag = f"{_TAG_PREFIX}{len(self.passages):08d}"
        self.passages.append(Passage(message_index, kind, stripped_text))
        start = len(text) - len(text.lstrip())
        return f"{text[:start]}{tag}0{stripped_text}{tag}1{text[start + len(stripped_text) :]}"

    def locate(self, text: str, tagged_text: str) -> None:
        """Record each message's position in the rendered chat `text`, given the same chat rendered with markers."""
        untagged_text = _TAG_PATTERN.sub("", tagged_text)
        # Removing the markers may not reproduce `text`, if the template prints the time or branches on message content.
        prefix_length = len(text) if untagged_text == text else common_prefix_length(text, untagged_text)
        suffix_length = common_prefix_length(text[prefix_length:][::-1], untagged_text[prefix_length:][::-1])
        length_delta = len(text) - len(untagged_text)
        search_start = prefix_length
        for passage, start, end in self._iter_tagged_spans(tagged_text):
            if end <= prefix_length:
                passage.places.append((start, end))
            elif start >= len(untagged_text) - suffix_length:
                passage.places.append((start + length_delta, end + length_delta))
            elif (match_start := text.find(untagged_text[start:end], min(start, search_start))) >= 0:
                search_start = match_start + end - start
                passage.places.append((match_start, search_start))

    def _iter_tagged_spans(self, tagged_text: str) -> Iterator[tuple[Passage, int, int]]:
        """Yield each piece of message text between two markers, with its start and end once all markers are removed."""
        removed_chars = 0
        open_index = None
        start = 0
        for tag in _TAG_PATTERN.finditer(tagged_text):
            passage_index, position = int(tag[1]), tag.start() - removed_chars
            removed_chars += len(tag[0])
            if tag[2] == "0":
                open_index, start = passage_index, position
            elif passage_index == open_index and passage_index < len(self.passages):
                yield self.passages[passage_index], start, position

    def after_last_passage(self, tagged_text: str) -> tuple[int, str]:
        """Find the last message text in `tagged_text`, a part of the chat that was rendered with position markers.

        Return (its end offset in the whole rendered chat, the template markup after it), or (0, tagged_text) if absent.
        """
        tag = _TAG_PATTERN.match(tagged_text, max(0, tagged_text.rfind(_TAG_PREFIX)))
        if tag is None or int(tag[1]) >= len(self.passages):
            return 0, tagged_text
        # Some templates render a tool name several times, so select the matching occurrence.
        spans = self.passages[int(tag[1])].places[: tagged_text.count(tag[0])]
        return (spans[-1][1], tagged_text[tag.end() :]) if spans else (0, tagged_text)
