"""The characters of a formatted conversation that the model must write, and the check of them."""

from __future__ import annotations

import bisect
import re
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from gosgd.trainers.data.text.corpus.chats.chat_template import ChatTemplate, Span, TemplateError
from gosgd.trainers.data.text.corpus.chats.messages import ROLES, other_fields
from gosgd.trainers.data.text.corpus.chats.passages import Passage, TaggedMessages
from gosgd.trainers.data.text.corpus.columns import is_significant_field
from gosgd.trainers.data.text.corpus.document_types import Conversation
from gosgd.utils.errors import UserError, describe

_OTHER_TEMPLATE = "choose another model, or set data.chat_template"
_SPACE = re.compile(r"\s*")


class Formatted(NamedTuple):
    """A conversation as the model gets it.

    Attributes:
        spans: the text that counts in the loss.
        doubts: what the user should know about the result.
    """

    text: str
    spans: list[Span]
    doubts: Iterable[str] = ()


def format_conversation(conversation: Conversation, template: ChatTemplate) -> Formatted:
    """Apply a template, and find the answers with the markers that end them.

    Raises:
        UserError: the template refuses the conversation or drops a turn, or the answers cannot be told from the rest.
    """
    try:
        return _Formatting(conversation, template).result()
    except TemplateError as error:
        raise UserError(
            f"{conversation.place}: the chat template rejects this conversation ({error}); change the conversation, or"
            " set data.chat_template to another template"
        ) from error


class _Formatting:
    def __init__(self, conversation: Conversation, template: ChatTemplate) -> None:
        self._conversation = conversation
        self._template = template
        self._messages = template.adapted(conversation.messages)
        self._text, self._marked = template.render(self._messages, conversation.tools)
        self._tagged = TaggedMessages(self._messages)
        self._tagged.locate(self._text, template.render(self._tagged.messages, conversation.tools).text)
        self._shown = [passage for passage in self._tagged.passages if passage.places]
        self._answers: dict[int, list[Passage]] = defaultdict(list)
        for passage in self._shown:
            if passage.message in conversation.trained:
                self._answers[passage.message].append(passage)
        self._doubts: dict[str, None] = {}

    def result(self) -> Formatted:
        self._check_text()
        self._check_fields()
        if len(self._messages) - 1 in self._answers:
            self._text += self._template.missing_end(has_calls="tool_calls" in self._messages[-1])
        spans = [] if self._template.marks_prompt else self._with_ends(self._marked_spans())
        if self._misplaced(spans) is not None:  # the template marks nothing, or the wrong text
            spans = self._with_ends(map(self._compared_span, self._answers))
        if (passage := self._misplaced(spans)) is not None:
            where = "excluded from" if passage.message in self._answers else "included in"
            raise UserError(
                f"{self._conversation.place}: with this chat template, {self._describe(passage)} would be {where} the"
                " loss; set data.chat_template to one that has each answer in a {% generation %} block"
            )
        self._check_ends(spans)
        return Formatted(self._text, spans, self._doubts)

    def _describe(self, passage: Passage) -> str:
        role = self._conversation.messages[passage.message]["role"]
        return f"the {passage.kind} {describe(passage.text)} of the role `{role}`"

    def _doubt(self, doubt: str) -> None:
        self._doubts[doubt] = None

    def _check_text(self) -> None:
        """Refuse a text that lacks a turn. Other omissions also occur when the model is used, and cause a warning."""
        place = self._conversation.place
        for passage in self._tagged.passages:
            if passage.places:
                if self._is_shortened(passage):
                    self._doubt(f"the chat template drops a part of a message; {_OTHER_TEMPLATE}")
            elif passage.kind == "reasoning":
                if passage.message in self._conversation.trained:
                    self._doubt(f"the chat template drops the reasoning of an answer; {_OTHER_TEMPLATE}")
            elif self._messages[passage.message]["role"] in ("system", "developer"):
                self._doubt(f"the chat template drops or changes a system prompt; {_OTHER_TEMPLATE}")
            elif passage.kind == "tool call" and not any(other.kind == "tool call" for other in self._shown):
                raise UserError(
                    f"{place}: got a tool call, but the chat template writes no tool calls; {_OTHER_TEMPLATE}"
                )
            else:
                is_usual = self._messages[passage.message]["role"] in ROLES
                fix = _OTHER_TEMPLATE if is_usual else f"use one of the roles {', '.join(ROLES)}"
                raise UserError(f"{place}: the chat template drops {self._describe(passage)}; {fix}")
        if self._conversation.tools and not self._template.shows_tools:
            self._doubt(f"the chat template drops the descriptions of the tools; {_OTHER_TEMPLATE}")
        if self._answers and self._conversation.trained - self._answers.keys():
            self._doubt("an answer is empty, and is excluded from the loss")

    def _check_fields(self) -> None:
        for message in self._conversation.messages:
            for key in other_fields(message):
                if is_significant_field(key, message[key]) and not self._template.reads(key):
                    self._doubt(
                        f"the field {describe(key)} of a message is not used; convert it to `content`, `tool_calls`,"
                        " `reasoning_content` or `weight`"
                    )

    def _is_shortened(self, passage: Passage) -> bool:
        start, end = passage.places[0]
        if end - start >= len(passage.text):
            return False
        return len("".join(self._text[start:end].split())) < len("".join(passage.text.split()))

    def _marked_spans(self) -> list[Span]:
        """Return what the template marks, without the answers that are not trained."""
        spans = _merged(self._marked)
        others = {number for number, message in enumerate(self._messages) if message["role"] == "assistant"}
        others -= self._answers.keys()
        if not others:
            return spans
        places = sorted((start, passage.message) for passage in self._shown for start, _ in passage.places)
        kept = []
        for start, end in spans:
            first, last = (bisect.bisect_left(places, (position,)) for position in (start, end))
            # A span without a passage, such as an end token, belongs to the passage before it.
            owners = {message for _, message in places[first:last] or places[max(first - 1, 0) : first]}
            if owners.isdisjoint(others) and not owners.isdisjoint(self._answers):
                kept.append((start, end))
        return kept

    def _compared_span(self, number: int) -> Span:
        """Return what the template adds to the prompt that asks for an answer.

        Templates change earlier turns when a later one is added, so only the text after the last passage is compared.
        For the same reason the earlier turns can be left out, which keeps the time linear.
        """
        messages = self._tagged.messages
        question = next((at for at in range(number, 0, -1) if messages[at]["role"] == "user"), 0)
        system = messages[:1] if question and messages[0]["role"] == "system" else []
        asked = [*system, *messages[question:number]]
        places = [passage.places[0] for passage in self._answers[number]]
        start, end = min(places)[0], max(places)[1]
        if asked:
            prompt = self._template.render(asked, self._conversation.tools, asks=True).text
            position, rest = self._tagged.after_last_passage(prompt)
            if position <= start:
                start = min(start, self._template.agreement(rest, self._text, position))
        answered = self._template.render([*asked, messages[number]], self._conversation.tools).text
        position, rest = self._tagged.after_last_passage(answered)
        if position >= end:
            for marker in self._template.stops:  # some templates always append the prompt for another answer
                rest = "".join(rest.partition(marker)[:2])
            end = self._template.agreement(rest, self._text, position)
        return start, end

    def _with_ends(self, spans: Iterable[Span]) -> list[Span]:
        """Add the end marker to each span that lacks it, and remove the spaces after a marker that stops the model."""
        closed = []
        ends = self._template.ends
        for start, end in _merged(spans):
            written = self._text[start:end].rstrip()
            if not written.endswith(ends):
                space = _SPACE.match(self._text, end)
                assert space is not None
                if marker := next((one for one in ends if self._text.startswith(one, space.end())), None):
                    closed.append((start, space.end() + len(marker)))
                    continue
            stops = written.endswith(ends) or written.endswith(self._template.special_tokens)
            closed.append((start, start + len(written) if stops else end))
        return _merged(closed)

    def _misplaced(self, spans: list[Span]) -> Passage | None:
        """Return a passage of an answer that is not in the spans, or another passage that is in them."""
        for passage in self._shown:
            found = [(place, _span_at(spans, place)) for place in passage.places]
            if passage.message in self._answers:
                if not any(span is not None and span[0] <= start and end <= span[1] for (start, end), span in found):
                    return passage
            elif any(span is not None for _, span in found):
                return passage
        return None

    def _check_ends(self, spans: list[Span]) -> None:
        for passages in self._answers.values():
            places = [(place, _span_at(spans, place)) for passage in passages for place in passage.places]
            (_, last), (_, end) = max((place, span) for place, span in places if span is not None)
            if self._text.endswith(self._template.special_tokens, 0, end):
                continue
            markers = self._template.marker.findall(self._text, last, end)
            if not markers:
                self._doubt(
                    "no stop token ends an answer, so the model will not learn to stop; let the chat template write {{"
                    " eos_token }} after each answer"
                )
            elif markers[-1] not in self._template.special_tokens:
                self._doubt(
                    f"the chat template ends an answer with {markers[-1]}, which is not a single token of this"
                    " tokenizer, so generation outside `gosgd sample` will not stop there; let the template write {{"
                    " eos_token }}"
                )


def _merged(spans: Iterable[Span]) -> list[Span]:
    """Sort spans, join those that touch, and remove empty ones."""
    merged: list[Span] = []
    for start, end in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        elif start < end:
            merged.append((start, end))
    return merged


def _span_at(spans: list[Span], place: Span) -> Span | None:
    """Return the last of the merged spans that overlaps a place."""
    number = bisect.bisect_left(spans, (place[1],)) - 1
    return spans[number] if number >= 0 and spans[number][1] > place[0] else None
