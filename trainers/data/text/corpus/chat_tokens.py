"""Token ids of conversations in the chat template of a tokenizer, and which of them belong to the answers."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import jinja2
import numpy as np

from gosgd.configs.support.errors import UserError
from gosgd.trainers.data.text.corpus.cache import Arrays
from gosgd.trainers.data.text.corpus.document_types import Account, Conversation
from gosgd.trainers.hub.tokenizer import Tokenizer, plain_backend, token_dtype

_CONVERSATIONS_AT_ONCE = 64


def conversation_arrays(
    conversations: Iterator[Conversation], tokenizer: Tokenizer | None, account: Account
) -> Iterator[Arrays]:
    """Tokenize conversations.

    Returns:
        Parts of three arrays: the `tokens` of all conversations; `answers`, which is true for the tokens that the
        assistant writes; and `index`, with three numbers for each conversation: the position of its first token, its
        length, and the number of its tokens before the first answer.

    Raises:
        UserError: there is no chat template, or it refuses a conversation.
    """
    if tokenizer is None:
        raise UserError("got chat messages, which need a tokenizer with a chat template; set data.tokenizer")
    if not tokenizer.chat_template:
        raise UserError(
            f"got chat messages, but {tokenizer.name_or_path or 'the tokenizer'} has no chat template; choose an"
            " instruction-tuned model, or set data.chat_template to a Jinja file"
        )
    backend = plain_backend(tokenizer)
    markers = tuple(token.content for token in tokenizer.added_tokens_decoder.values() if token.content.strip())
    dtype = token_dtype(tokenizer)
    position = 0
    while batch := list(itertools.islice(conversations, _CONVERSATIONS_AT_ONCE)):
        texts = [_render(tokenizer, one, len(one.messages)) for one in batch]
        encodings = backend.encode_batch(texts, add_special_tokens=False)
        for conversation, text, encoding in zip(batch, texts, encodings, strict=True):
            ends = np.array([end for _, end in encoding.offsets])
            answers = np.zeros(len(ends), bool)
            for start, end in _answer_spans(tokenizer, conversation, text, markers):
                answers |= (start < ends) & (ends <= end)
            answers[:1] = False  # nothing predicts the first token
            if not answers.any():
                account.documents -= 1
                account.skip("conversation without an answer of the role `assistant`", conversation.place)
                continue
            index = np.array([position, len(answers), answers.argmax()], np.int64)
            yield {"tokens": np.array(encoding.ids, dtype), "answers": answers, "index": index}
            position += len(answers)


def _render(tokenizer: Tokenizer, conversation: Conversation, count: int, asks: bool = False) -> str:
    """Format the first `count` messages. With `asks`, the text ends where the next answer begins."""
    options: dict[str, Any] = {"tools": conversation.tools, "add_generation_prompt": asks, "tokenize": False}
    try:
        return str(tokenizer.apply_chat_template(conversation.messages[:count], **options))
    except (jinja2.TemplateError, TypeError, ValueError) as error:
        raise UserError(
            f"{conversation.place}: the chat template refuses this conversation ({error}); change it, or set"
            " data.chat_template"
        ) from error


def _answer_spans(
    tokenizer: Tokenizer, conversation: Conversation, text: str, markers: tuple[str, ...]
) -> Iterator[tuple[int, int]]:
    """Find each answer in the formatted conversation, with the token that ends it.

    Few templates mark the answers. An answer is therefore what the template adds to the prompt that asks for it.

    Args:
        markers: the tokenizer's special tokens.
    """
    end = 0
    for number, message in enumerate(conversation.messages):
        content = message["content"].strip()
        if message["role"] != "assistant" or not (content or "tool_calls" in message):
            continue
        prompt = _render(tokenizer, conversation, number, asks=True) if number else ""
        answered = _render(tokenizer, conversation, number + 1)
        start = max(end, _common_length(prompt, text))
        end = _common_length(answered, text)
        if not number or content not in text[start:end]:
            # Some templates format the last message in another way, and drop the reasoning of earlier answers.
            start, end = _find_answer(text, content, start, markers, conversation.place)
        trimmed = text[start:end].rstrip()
        if trimmed.endswith(markers):  # the model stops at this token
            end = start + len(trimmed)
        yield start, end


def _common_length(part: str, text: str) -> int:
    """Return the number of characters with which both texts begin."""
    if text.startswith(part):
        return len(part)
    return next((at for at, (one, other) in enumerate(zip(part, text, strict=False)) if one != other), len(text))


def _find_answer(text: str, content: str, after: int, markers: tuple[str, ...], place: str) -> tuple[int, int]:
    for shown in (content, content.rpartition("</think>")[2].strip()):
        start = text.find(shown, after)
        if start >= 0:
            end = start + len(shown)
            following = text[end:].lstrip()
            marker = max((marker for marker in markers if following.startswith(marker)), key=len, default=None)
            return start, end if marker is None else text.index(marker, end) + len(marker)
    raise UserError(f"{place}: the chat template changes or drops an answer; set data.chat_template to another one")
