"""Token ids of conversations, and which of them count in the loss."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache, partial
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from gosgd.trainers.data.text.corpus.batching import batches_of
from gosgd.trainers.data.text.corpus.cache import Arrays
from gosgd.trainers.data.text.corpus.chats.answer_spans import Formatted, format_conversation
from gosgd.trainers.data.text.corpus.chats.chat_template import ChatTemplate, Span
from gosgd.trainers.data.text.corpus.document_types import Conversation, ReadStats, without_surrogates
from gosgd.trainers.hub import tokenizer as tokenizers
from gosgd.trainers.hub.tokenizer import Tokenizer
from gosgd.utils.errors import UserError

NO_TEMPLATE = "no template"
INSTRUCTION_TEMPLATE = "a plain template for instructions"
OWN_TEMPLATE = "the chat template"
_TRAINING_TEMPLATE = "TRL's version of the chat template (it marks answers and may keep more reasoning)"
_CHARACTERS_AT_ONCE = 1 << 16
_TEMPLATES_KEPT = 16


def conversation_arrays(
    conversations: Iterable[Conversation], tokenizer: Tokenizer | None, has_given_template: bool, account: ReadStats
) -> Iterator[Arrays]:
    """Tokenize conversations.

    Args:
        has_given_template: whether the user has chosen the template, which then also formats prompts and completions.

    Returns:
        Parts of three arrays: the `tokens` of all conversations; `answers`, which is true for the tokens that the
        assistant writes; and `index`, with three numbers for each conversation: the position of its first token, its
        length, and the number of its tokens before the first answer.

    Raises:
        UserError: there is no chat template, or it does not fit a conversation.
    """
    if tokenizer is None:
        raise UserError(
            "the data contains conversations or prompt-completion pairs, which need a tokenizer with a chat template"
            " or an EOS token; set data.tokenizer, or data.format=text to train on the file as it is"
        )
    formatter = _Formatter(tokenizer, has_given_template, account)
    backend = tokenizers.plain_backend(tokenizer)
    dtype = tokenizers.token_dtype(tokenizer)
    position = 0
    samples = map(formatter.sample, conversations)
    # The place counts too, because a sample without an answer has no text.
    for batch in batches_of(samples, lambda one: len(one.formatted.text) + len(one.place), _CHARACTERS_AT_ONCE):
        texts = [without_surrogates(sample.formatted.text) for sample in batch]
        for sample, encoding in zip(batch, backend.encode_batch(texts, add_special_tokens=False), strict=True):
            ids = encoding.ids
            start = [] if ids[:1] == sample.start else sample.start
            answers = np.concatenate(
                [np.zeros(len(start), bool), _overlapping(encoding.offsets, sample.formatted.spans)]
            )
            answers[:1] = False  # nothing predicts the first token
            for doubt in sample.formatted.doubts:
                account.doubt(doubt, sample.place)
            if not answers.any():
                account.documents -= 1
                account.skip("conversation without an answer to train on", sample.place)
                continue
            index = np.array([position, len(answers), answers.argmax()], np.int64)
            yield {"tokens": np.array(start + ids, dtype), "answers": answers, "index": index}
            position += len(answers)


class _Sample(NamedTuple):
    formatted: Formatted
    place: str
    start: list[int]
    """The ids that precede the text."""


class _Formatter:
    """Chooses the template for each conversation, and notes it in the account."""

    def __init__(self, tokenizer: Tokenizer, has_given_template: bool, account: ReadStats) -> None:
        self._tokenizer = tokenizer
        self._has_given_template = has_given_template
        self._account = account
        self._start = tokenizers.start_ids(tokenizer)
        self._ends = tokenizers.end_texts(tokenizer)
        self._template = lru_cache(_TEMPLATES_KEPT)(self._make_template)
        self._training_source = cache(partial(tokenizers.training_template, tokenizer))

    def sample(self, conversation: Conversation) -> _Sample:
        if not conversation.trained:
            return _Sample(Formatted("", []), conversation.place, [])
        if conversation.form == "completion" and not self._has_given_template:
            return _Sample(self._joined(conversation), conversation.place, self._start)
        if conversation.form == "chat" and not self._tokenizer.chat_template:
            raise UserError(
                f"got chat messages, but {self._tokenizer.name_or_path or 'the tokenizer'} has no chat template; choose"
                " an instruction-tuned model, or set data.chat_template to a Jinja file"
            )
        return _Sample(format_conversation(conversation, self._template_for(conversation)), conversation.place, [])

    def _joined(self, conversation: Conversation) -> Formatted:
        self._account.use_template(NO_TEMPLATE)
        prompt, completion = (message["content"] for message in conversation.messages)
        if not completion.rstrip().endswith(self._ends):
            completion += self._tokenizer.eos_token or ""
        doubts = [] if self._tokenizer.eos_token else ["the tokenizer has no EOS token, so the model will not stop"]
        return Formatted(prompt + completion, [(len(prompt), len(prompt) + len(completion))], doubts)

    def _template_for(self, conversation: Conversation) -> ChatTemplate:
        options = json.dumps(conversation.options or {}, default=str)
        if not self._tokenizer.chat_template:
            self._account.use_template(INSTRUCTION_TEMPLATE)
            return self._template(tokenizers.instruction_template(self._tokenizer), options)
        source = tokenizers.chat_template(self._tokenizer, bool(conversation.tools))
        own = self._template(source, options)
        if (training_source := self._training_source(source)) is not None:
            for_training = self._template(training_source, options)
            # TRL also changes the text of some plain chats, which the model's own template formats correctly.
            if not _is_plain(conversation) or own.is_replaced_by(for_training):
                has_own_text = _is_plain(conversation) and own.plain_text == for_training.plain_text
                self._account.use_template(OWN_TEMPLATE if has_own_text else _TRAINING_TEMPLATE)
                return for_training
        self._account.use_template(OWN_TEMPLATE)
        return own

    def _make_template(self, source: str, options: str) -> ChatTemplate:
        return ChatTemplate(source, self._tokenizer, json.loads(options))


def _is_plain(conversation: Conversation) -> bool:
    """Return whether a conversation has neither tools nor reasoning."""
    return not conversation.tools and not any(
        "tool_calls" in message or "reasoning_content" in message or "</think>" in message["content"]
        for message in conversation.messages
    )


def _overlapping(offsets: list[Span], spans: list[Span]) -> npt.NDArray[np.bool_]:
    """Return for each token whether it has a character of a span. Some tokenizers give a space no width."""
    starts, ends = np.array(offsets, np.int64).reshape(-1, 2).T
    found = np.zeros(len(ends), bool)
    for start, end in spans:
        last = max(starts.searchsorted(end), ends.searchsorted(end, "right"))
        found[ends.searchsorted(start, "right") : last] = True
    return found
