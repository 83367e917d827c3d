"""Finds and validates the character spans of the assistant's answers in a rendered conversation."""

import bisect
import re
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from gosgd.trainers.data.text.corpus.chats.chat_template import ChatTemplate, Span, TemplateError
from gosgd.trainers.data.text.corpus.chats.messages import ROLES, extra_fields
from gosgd.trainers.data.text.corpus.chats.passages import Passage, TaggedMessages
from gosgd.trainers.data.text.corpus.columns import is_significant_field
from gosgd.trainers.data.text.corpus.document_types import Conversation
from gosgd.utils.checks import Violation
from gosgd.utils.errors import UserError, describe

_CHANGE_TEMPLATE_HINT = "choose another model, or set data.chat_template"
_WHITESPACE_PATTERN = re.compile(r"\s*")


class FormattedConversation(NamedTuple):
    """A conversation rendered as training text."""

    text: str
    spans: list[Span]  # character ranges that are included in the loss
    warnings: Iterable[str] = ()


def format_conversation(conversation: Conversation, template: ChatTemplate) -> FormattedConversation:
    """Render a conversation with a chat template, and locate the answers, including their end-of-turn tokens."""
    try:
        return _AnswerSpanFinder(conversation, template).result()
    except TemplateError as error:
        raise UserError(
            f"{conversation.place}: the chat template rejects this conversation ({error}); change the conversation, or"
            " set data.chat_template to another template"
        ) from error


class _AnswerSpanFinder:
    def __init__(self, conversation: Conversation, template: ChatTemplate) -> None:
        self._conversation = conversation
        self._template = template
        self._messages = template.adapt_messages(conversation.messages)
        self._text, self._generation_spans = template.render(self._messages, conversation.tools)
        self._tagged_chat = TaggedMessages(self._messages)
        self._tagged_chat.locate(self._text, template.render(self._tagged_chat.messages, conversation.tools).text)
        self._rendered_passages = [passage for passage in self._tagged_chat.passages if passage.places]
        self._answer_passages: dict[int, list[Passage]] = defaultdict(list)
        for passage in self._rendered_passages:
            if passage.message in conversation.trained:
                self._answer_passages[passage.message].append(passage)
        self._warnings: dict[str, None] = {}

    def result(self) -> FormattedConversation:
        self._check_for_dropped_text()
        self._warn_about_unused_fields()
        if len(self._messages) - 1 in self._answer_passages:
            self._text += self._template.missing_stop_token(has_calls="tool_calls" in self._messages[-1])
        spans = (
            [] if self._template.mask_includes_prompt else self._include_end_tokens(self._trained_generation_spans())
        )
        if self._find_wrongly_masked(spans) is not None:  # the template's {% generation %} tags are missing or wrong
            spans = self._include_end_tokens(map(self._infer_answer_span, self._answer_passages))
        if (passage := self._find_wrongly_masked(spans)) is not None:
            where = "excluded from" if passage.message in self._answer_passages else "included in"
            raise UserError(
                f"{self._conversation.place}: with this chat template, {self._describe(passage)} would be {where} the"
                " loss; set data.chat_template to one that has each answer in a {% generation %} block"
            )
        self._check_stop_tokens(spans)
        return FormattedConversation(self._text, spans, self._warnings)

    def _describe(self, passage: Passage) -> str:
        role = self._conversation.messages[passage.message]["role"]
        return f"the {passage.kind} {describe(passage.text)} of the role `{role}`"

    def _warn(self, warning: str) -> None:
        self._warnings[warning] = None

    def _report_dropped(self, what: str) -> None:
        self._warn(Violation(f"the chat template drops {what}; {_CHANGE_TEMPLATE_HINT}", "altered_chats"))

    def _check_for_dropped_text(self) -> None:
        """Raise an error if the template drops a whole turn. A user can allow it to drop details such as reasoning."""
        location = self._conversation.place
        for passage in self._tagged_chat.passages:
            if passage.places:
                if self._is_shortened(passage):
                    self._report_dropped("a part of a message")
            elif passage.kind == "reasoning":
                if passage.message in self._conversation.trained:
                    self._report_dropped("the reasoning of an answer")
            elif self._messages[passage.message]["role"] in ("system", "developer"):
                self._report_dropped("or changes a system prompt")
            elif passage.kind == "tool call" and not any(
                other.kind == "tool call" for other in self._rendered_passages
            ):
                raise UserError(
                    f"{location}: got a tool call, but the chat template writes no tool calls; {_CHANGE_TEMPLATE_HINT}"
                )
            else:
                is_standard_role = self._messages[passage.message]["role"] in ROLES
                hint = _CHANGE_TEMPLATE_HINT if is_standard_role else f"use one of the roles {', '.join(ROLES)}"
                raise UserError(f"{location}: the chat template drops {self._describe(passage)}; {hint}")
        if self._conversation.tools and not self._template.renders_tools:
            self._report_dropped("the descriptions of the tools")
        if self._answer_passages and self._conversation.trained - self._answer_passages.keys():
            self._warn("an answer is empty, and is excluded from the loss")

    def _warn_about_unused_fields(self) -> None:
        for message in self._conversation.messages:
            for key in extra_fields(message):
                if is_significant_field(key, message[key]) and not self._template.reads_field(key):
                    self._warn(
                        f"the field {describe(key)} of a message is not used; convert it to `content`, `tool_calls`,"
                        " `reasoning_content` or `weight`"
                    )

    def _is_shortened(self, passage: Passage) -> bool:
        start, end = passage.places[0]
        if end - start >= len(passage.text):
            return False
        return len("".join(self._text[start:end].split())) < len("".join(passage.text.split()))

    def _trained_generation_spans(self) -> list[Span]:
        """Return the character spans inside the template's `{% generation %}` tags, minus answers not trained on."""
        spans = _merge_spans(self._generation_spans)
        untrained_answers = {index for index, message in enumerate(self._messages) if message["role"] == "assistant"}
        untrained_answers -= self._answer_passages.keys()
        if not untrained_answers:
            return spans
        occurrences = sorted(
            (start, passage.message) for passage in self._rendered_passages for start, _ in passage.places
        )
        trained_spans = []
        for start, end in spans:
            first, last = (bisect.bisect_left(occurrences, (position,)) for position in (start, end))
            # A span without message text, such as a lone EOS token, belongs to the preceding message.
            message_ids = {message for _, message in occurrences[first:last] or occurrences[max(first - 1, 0) : first]}
            if message_ids.isdisjoint(untrained_answers) and not message_ids.isdisjoint(self._answer_passages):
                trained_spans.append((start, end))
        return trained_spans

    def _infer_answer_span(self, index: int) -> Span:
        """Return the character span of assistant message `index`, without relying on `{% generation %}` tags.

        The chat is rendered once up to the prompt for this answer, and once including the answer. The markup at the end
        of each rendering is matched against the full text, which gives the span's start and end. Turns before the last
        user message are left out, which keeps the total time linear in the conversation length.
        """
        messages = self._tagged_chat.messages
        question_index = next((turn for turn in range(index, 0, -1) if messages[turn]["role"] == "user"), 0)
        system_messages = messages[:1] if question_index and messages[0]["role"] == "system" else []
        prompt_messages = [*system_messages, *messages[question_index:index]]
        occurrences = [passage.places[0] for passage in self._answer_passages[index]]
        start, end = min(occurrences)[0], max(occurrences)[1]
        if prompt_messages:
            prompt = self._template.render(prompt_messages, self._conversation.tools, asks=True).text
            position, suffix = self._tagged_chat.after_last_passage(prompt)
            if position <= start:
                start = min(start, self._template.common_prefix_end(suffix, self._text, position))
        text_with_answer = self._template.render([*prompt_messages, messages[index]], self._conversation.tools).text
        position, suffix = self._tagged_chat.after_last_passage(text_with_answer)
        if position >= end:
            for stop_token in self._template.stops:  # drop text after EOS, where some templates begin the next turn
                suffix = "".join(suffix.partition(stop_token)[:2])
            end = self._template.common_prefix_end(suffix, self._text, position)
        return start, end

    def _include_end_tokens(self, spans: Iterable[Span]) -> list[Span]:
        """Extend each span to include its end-of-turn token, and trim any whitespace after a stop token."""
        extended_spans = []
        end_of_turn_tokens = self._template.end_of_turn_tokens
        for start, end in _merge_spans(spans):
            span_text = self._text[start:end].rstrip()
            if not span_text.endswith(end_of_turn_tokens):
                whitespace = _WHITESPACE_PATTERN.match(self._text, end)
                assert whitespace is not None
                if marker := next(
                    (token for token in end_of_turn_tokens if self._text.startswith(token, whitespace.end())), None
                ):
                    extended_spans.append((start, whitespace.end() + len(marker)))
                    continue
            ends_with_stop = span_text.endswith(end_of_turn_tokens) or span_text.endswith(self._template.special_tokens)
            extended_spans.append((start, start + len(span_text) if ends_with_stop else end))
        return _merge_spans(extended_spans)

    def _find_wrongly_masked(self, spans: list[Span]) -> Passage | None:
        """Return the first piece of message text that `spans` wrongly includes in or excludes from the loss, if any."""
        for passage in self._rendered_passages:
            overlaps = [(char_range, _overlapping_span(spans, char_range)) for char_range in passage.places]
            if passage.message in self._answer_passages:
                if not any(span is not None and span[0] <= start and end <= span[1] for (start, end), span in overlaps):
                    return passage
            elif any(span is not None for _, span in overlaps):
                return passage
        return None

    def _check_stop_tokens(self, spans: list[Span]) -> None:
        for passages in self._answer_passages.values():
            occurrences = [
                (bounds, _overlapping_span(spans, bounds)) for passage in passages for bounds in passage.places
            ]
            (_, text_end), (_, end) = max((bounds, span) for bounds, span in occurrences if span is not None)
            if self._text.endswith(self._template.special_tokens, 0, end):
                continue
            markers = self._template.marker.findall(self._text, text_end, end)
            if not markers:
                problem = (
                    "no stop token ends an answer, so the model will not learn to stop; let the chat template write {{"
                    " eos_token }} after each answer"
                )
                self._warn(Violation(problem, "no_stop_token"))
            elif markers[-1] not in self._template.special_tokens:
                self._warn(
                    f"the chat template ends an answer with {markers[-1]}, which is not a single token of this"
                    " tokenizer, so generation outside `gosgd sample` will not stop there; let the template write {{"
                    " eos_token }}"
                )


def _merge_spans(spans: Iterable[Span]) -> list[Span]:
    """Sort spans, join those that touch, and remove empty ones."""
    merged_spans: list[Span] = []
    for start, end in sorted(spans):
        if merged_spans and start <= merged_spans[-1][1]:
            merged_spans[-1] = (merged_spans[-1][0], max(end, merged_spans[-1][1]))
        elif start < end:
            merged_spans.append((start, end))
    return merged_spans


def _overlapping_span(spans: list[Span], char_range: Span) -> Span | None:
    """Return the last of the sorted, disjoint `spans` that overlaps the given character range, or None."""
    index = bisect.bisect_left(spans, (char_range[1],)) - 1
    return spans[index] if index >= 0 and spans[index][1] > char_range[0] else None
