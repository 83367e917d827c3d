"""Renders Jinja chat templates, and infers their stop tokens and expected message format by rendering dummy chats."""

import json
import re
from functools import cached_property
from typing import Any, NamedTuple

from gosgd.trainers.data.text.corpus.chats.messages import REASONING_KEYS, ROLE_FALLBACKS, parse_nested
from gosgd.trainers.data.text.corpus.document_types import Message
from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.hub.tokenizer import Tokenizer, added_tokens, chat_template, eos_token_strings
from gosgd.utils.errors import UserError, clip

Span = tuple[int, int]
"""A half-open character range (start, end)."""

_GENERATION_BLOCK = re.compile(r"\{%-?\s*generation\s*-?%\}")
_SPECIAL_TOKEN_PATTERN = r"<[^<>\s]{1,40}>|\[/?[A-Z_]{1,40}\]"
"""Matches text that looks like a special token, even if the tokenizer does not have it as a single token."""
_INLINE_REASONING = re.compile(r"\s*<think>(.*?)</think>(.*)", re.DOTALL)

# Dummy messages. Searching for them in a chat template's output shows which fields and stop tokens it writes.
_PROBE_QUESTION = {"role": "user", "content": "Probe-question"}
_PROBE_REPLY_TEXT = "Probe-reply"
_PROBE_ANSWER = {"role": "assistant", "content": _PROBE_REPLY_TEXT}
_PROBE_REASONING = "Probe-thought"
_PROBE_FUNCTION = "probe_function"
_TOOL_RESULT_MESSAGE = {"role": "tool", "content": "Probe-result", "tool_call_id": "call00001", "name": _PROBE_FUNCTION}
_PROBE_SCHEMA = {"type": "object", "properties": {"key": {"type": "string", "description": "A key."}}, "required": []}
_PROBE_TOOL = {
    "type": "function",
    "function": {"name": _PROBE_FUNCTION, "description": "A tool.", "parameters": _PROBE_SCHEMA},
}
_PROBE_CALL = {
    "id": "call00001",
    "type": "function",
    "function": {"name": _PROBE_FUNCTION, "arguments": {"key": "value"}},
}
_TOOL_CALL_MESSAGE = {"role": "assistant", "content": "", "tool_calls": [_PROBE_CALL]}


class TemplateError(Exception):
    """A template cannot format the messages."""


class Rendering(NamedTuple):
    """Rendered chat text, and the character spans that the template marks as answers with `{% generation %}` tags."""

    text: str
    generation_spans: list[Span]


class _ToolCallFormat(NamedTuple):
    arguments_as_text: bool
    omit_empty_content: bool


class _AnswerStart(NamedTuple):
    follows_prompt: bool
    """Whether a chat rendered for training starts with exactly the prompt that the model gets at inference."""
    generation_offset: int
    """Characters from the end of the inference prompt to the start of the `{% generation %}` text; ideally 0."""


class ChatTemplate:
    """A Jinja chat template bound to a tokenizer. `options` holds template variables such as `enable_thinking`."""

    def __init__(self, source: str, tokenizer: Tokenizer, options: dict[str, Any]) -> None:
        self._jinja_source = source
        self._tokenizer = tokenizer
        self._variables = tokenizer.special_tokens_map | options
        # Call the renderer directly to get the answers' character spans. `apply_chat_template` gives only a token mask.
        self._render_jinja = hub.require("transformers.utils.chat_template_utils", "chats").render_jinja_template
        self._has_generation_blocks = _GENERATION_BLOCK.search(source) is not None
        self.special_tokens = added_tokens(tokenizer)
        self.stops = eos_token_strings(tokenizer)  # end-of-sequence token strings
        irregular_tokens = sorted(
            (token for token in self.special_tokens if not re.fullmatch(_SPECIAL_TOKEN_PATTERN, token)), key=len
        )
        self.marker = re.compile("|".join([*map(re.escape, reversed(irregular_tokens)), _SPECIAL_TOKEN_PATTERN]))

    def render(self, messages: list[Message], tools: list[Any] | None = None, *, asks: bool = False) -> Rendering:
        """Render messages as text. `asks` is Hugging Face's `add_generation_prompt`: it opens an assistant turn."""
        try:
            texts, generation_spans = self._render_jinja(
                conversations=[[_with_all_reasoning_keys(message) for message in messages]],
                tools=tools,
                chat_template=self._jinja_source,
                return_assistant_tokens_mask=self._has_generation_blocks,
                add_generation_prompt=asks,
                **self._variables,
            )
        except Exception as error:  # a template is a program, and may raise anything
            raise TemplateError(clip(" ".join(str(error).split()), 200)) from error
        return Rendering(texts[0], generation_spans[0] if generation_spans else [])

    def _render_probe(self, *messages: Message, tools: list[Any] | None = None) -> str:
        try:
            return self.render([_PROBE_QUESTION, *messages], tools).text
        except TemplateError:
            return ""

    def common_prefix_end(self, expected: str, text: str, start: int = 0) -> int:
        """Return the offset in `text` where `text[start:]` stops matching `expected`, not splitting special tokens."""
        if text.startswith(expected, start):
            return start + len(expected)
        matched_length = 0
        while text.startswith(expected[matched_length], start + matched_length):
            token_match = self.marker.match(text, start + matched_length)
            if token_match is not None and not expected.startswith(token_match[0], matched_length):
                break
            matched_length += 1 if token_match is None else len(token_match[0])
        return start + matched_length

    @cached_property
    def _start(self) -> _AnswerStart:
        try:
            prompt = self.render([_PROBE_QUESTION], asks=True).text
            text, generation_spans = self.render([_PROBE_QUESTION, _PROBE_ANSWER])
        except TemplateError:
            return _AnswerStart(follows_prompt=False, generation_offset=0)
        span_start = next((start for start, end in generation_spans if start < end), None)
        generation_offset = 0 if span_start is None else span_start - self.common_prefix_end(prompt, text)
        return _AnswerStart(text.startswith(prompt), generation_offset)

    @property
    def mask_includes_prompt(self) -> bool:
        """Whether the template's `{% generation %}` tags would put prompt text, such as a role header, in the loss."""
        return self._start.generation_offset < 0

    def can_be_replaced_by(self, other: ChatTemplate) -> bool:
        """Return whether it is safe to train with the template `other` instead.

        It must render a plain chat identically and start the loss right after the prompt, or else fix this template's
        mismatch between the training text and the inference prompt.
        """
        if other._start.follows_prompt and not self._start.follows_prompt:
            return True
        return self.probe_chat_text == other.probe_chat_text and other._start.generation_offset == 0

    def reads_field(self, key: str) -> bool:
        """Return whether the template source appears to access the message field `key`."""
        return re.search(rf"[.'\"]{re.escape(key)}\b", self._jinja_source) is not None

    def adapt_messages(self, messages: list[Message]) -> list[Message]:
        """Convert the roles, reasoning and tool calls of `messages` to the format that this template expects."""
        chat_messages = []
        for original_message in messages:
            message = dict(original_message)
            role = message["role"]
            if role in ROLE_FALLBACKS and not re.search(f"role.{{1,60}}['\"]{role}['\"]", self._jinja_source):
                message["role"] = ROLE_FALLBACKS[role]
            if role == "assistant":
                message["content"] = self._strip_end_token(message["content"])
                message = self._with_reasoning(message)
            if "tool_calls" in message:
                message = _convert_tool_calls(message, self._tool_call_format)
            chat_messages.append(message)
        bos_token = self._tokenizer.bos_token
        if bos_token and chat_messages[0]["content"].startswith(bos_token) and bos_token in self.probe_chat_text:
            chat_messages[0]["content"] = chat_messages[0]["content"].removeprefix(bos_token)
        return chat_messages

    def _strip_end_token(self, answer: str) -> str:
        """Strip a trailing end-of-turn token from an answer if the template appends its own."""
        for end_token in self._end_tokens_to_strip:
            if answer.rstrip().endswith(end_token):
                return answer.rstrip().removesuffix(end_token)
        return answer

    @cached_property
    def _end_tokens_to_strip(self) -> tuple[str, ...]:
        return (*self.end_of_turn_tokens, *self.stops) if self.end_of_turn_tokens else ()

    def _with_reasoning(self, message: Message) -> Message:
        if "reasoning_content" in message:
            if _PROBE_REASONING not in self._text_with_reasoning_key and "</think>" in self._jinja_source:
                reasoning = message.pop("reasoning_content").strip("\n")
                message["content"] = f"<think>\n{reasoning}\n</think>\n\n{message['content']}"
        elif (think_match := _INLINE_REASONING.fullmatch(message["content"])) and self._needs_reasoning_key:
            message["content"] = think_match[2].lstrip()
            if think_match[1].strip():
                message["reasoning_content"] = think_match[1].strip("\n")
        return message

    @cached_property
    def _text_with_reasoning_key(self) -> str:
        return self._render_probe(_PROBE_ANSWER | {"reasoning_content": _PROBE_REASONING})

    @cached_property
    def _needs_reasoning_key(self) -> bool:
        """Whether the template mishandles `<think>` text in `content`, but renders the `reasoning_content` field."""
        text_with_key = self._text_with_reasoning_key
        inline_text = self._render_probe(
            _PROBE_ANSWER | {"content": f"<think>\n{_PROBE_REASONING}\n</think>\n\n{_PROBE_REPLY_TEXT}"}
        )
        return _PROBE_REASONING in text_with_key and (
            _PROBE_REASONING not in inline_text or inline_text.count("</think>") > text_with_key.count("</think>")
        )

    @cached_property
    def _tool_call_format(self) -> _ToolCallFormat:
        call_formats = [
            _ToolCallFormat(as_text, omit_content) for omit_content in (False, True) for as_text in (False, True)
        ]
        for call_format in call_formats:
            text = self._render_probe(_convert_tool_calls(_TOOL_CALL_MESSAGE, call_format))
            if _PROBE_FUNCTION in text and "{'key'" not in text:  # single quotes mean a Python repr instead of JSON
                return call_format
        return call_formats[0]

    @cached_property
    def renders_tools(self) -> bool:
        """Whether the template renders the tool schemas."""
        text = self._render_probe(_PROBE_ANSWER, tools=[_PROBE_TOOL])
        return not text or _PROBE_FUNCTION in text

    @cached_property
    def probe_chat_text(self) -> str:
        """The rendered text of a dummy two-round chat without tools or reasoning, used to compare templates."""
        return self._render_probe(_PROBE_ANSWER, _PROBE_QUESTION, _PROBE_ANSWER)

    @cached_property
    def end_of_turn_tokens(self) -> tuple[str, ...]:
        """End-of-turn tokens of assistant messages. Some templates use a different token for the final answer."""
        end_tokens = self._markers_after_replies(self.probe_chat_text)
        return tuple(filter(None, dict.fromkeys([*end_tokens, self.missing_stop_token(has_calls=True)])))

    @property
    def generation_stop_tokens(self) -> list[str]:
        """The tokens that end an assistant turn in this template, at which text generation should stop."""
        end_tokens = self._markers_after_replies(self._render_probe(_PROBE_ANSWER))
        return list(filter(None, dict.fromkeys([*end_tokens, *self._next_turn_markers])))

    def _markers_after_replies(self, text: str) -> list[str]:
        return re.findall(rf"{_PROBE_REPLY_TEXT}\s*({self.marker.pattern})", text)

    def missing_stop_token(self, *, has_calls: bool) -> str:
        """Return the stop token to append to the last answer, if the template writes it only when a turn follows."""
        return self._next_turn_markers[has_calls]

    @cached_property
    def _next_turn_markers(self) -> tuple[str, str]:
        if not self.probe_chat_text.rstrip().endswith(_PROBE_REPLY_TEXT):
            return "", ""
        call_message = _convert_tool_calls(_TOOL_CALL_MESSAGE, self._tool_call_format)
        return self._next_turn_marker(_PROBE_ANSWER, _PROBE_QUESTION, _PROBE_REPLY_TEXT), self._next_turn_marker(
            call_message, _TOOL_RESULT_MESSAGE, _PROBE_FUNCTION
        )

    def _next_turn_marker(self, answer: Message, next_message: Message, probe_text: str) -> str:
        rest_of_answer = self._render_probe(answer).partition(probe_text)[2].rstrip()
        following_text = self._render_probe(answer, next_message).partition(probe_text)[2]
        token_match = self.marker.match(following_text.removeprefix(rest_of_answer).lstrip())
        return "" if token_match is None else token_match[0]


def stop_markers(tokenizer: Tokenizer) -> list[str]:
    """Return the stop tokens of the tokenizer's chat template, which base models do not list as EOS tokens."""
    if not tokenizer.chat_template:
        return []
    try:
        source = chat_template(tokenizer, has_tools=False)
    except UserError:  # the tokenizer has several templates and no default
        return []
    return ChatTemplate(source, tokenizer, {}).generation_stop_tokens


def _with_all_reasoning_keys(message: Message) -> Message:
    """Copy `reasoning_content` to the `thinking` and `reasoning` fields, as each template reads a different one."""
    reasoning = message.get("reasoning_content")
    return message if reasoning is None else message | dict.fromkeys(REASONING_KEYS, reasoning)


def _convert_tool_calls(message: Message, call_format: _ToolCallFormat) -> Message:
    calls = []
    for call in message["tool_calls"]:
        arguments = call["function"]["arguments"]
        if not call_format.arguments_as_text:
            arguments = parse_nested(arguments, "")
        elif not isinstance(arguments, str):
            arguments = json.dumps(arguments, ensure_ascii=False, default=str)
        calls.append(call | {"function": call["function"] | {"arguments": arguments}})
    content = None if call_format.omit_empty_content and not message["content"] else message["content"]
    return message | {"content": content, "tool_calls": calls}
