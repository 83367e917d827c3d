"""Tokenizes conversations and builds their assistant-only loss masks."""

import json
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache, partial
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from gosgd.trainers.data.text.corpus.batching import batch_by_size
from gosgd.trainers.data.text.corpus.cache import Arrays
from gosgd.trainers.data.text.corpus.chats.answer_spans import FormattedConversation, format_conversation
from gosgd.trainers.data.text.corpus.chats.chat_template import ChatTemplate, Span
from gosgd.trainers.data.text.corpus.document_types import Conversation, ReadStats, without_surrogates
from gosgd.trainers.hub import tokenizer as tokenizers
from gosgd.trainers.hub.tokenizer import Tokenizer
from gosgd.utils.checks import Violation
from gosgd.utils.errors import UserError

NO_TEMPLATE = "no template"
INSTRUCTION_TEMPLATE = "a plain template for instructions"
TOKENIZER_TEMPLATE = "the chat template"
_TRAINING_TEMPLATE = "TRL's version of the chat template (it marks answers and may keep more reasoning)"
_NO_EOS_TOKEN = Violation("the tokenizer has no EOS token, so the model will not stop; give it one", "no_stop_token")
_BATCH_CHARS = 1 << 16
_TEMPLATE_CACHE_SIZE = 16


def conversation_arrays(
    conversations: Iterable[Conversation], tokenizer: Tokenizer | None, has_custom_template: bool, stats: ReadStats
) -> Iterator[Arrays]:
    """Tokenize conversations.

    Args:
        has_custom_template: whether the user supplied a chat template. If not, prompt-completion pairs use no template.

    Returns:
        Chunks of three arrays: `tokens`, the concatenated token ids; `answers`, the loss mask; and `index`, which holds
        (token offset, length, tokens before the first answer) for each conversation.

    Raises:
        UserError: there is no chat template, or it does not fit a conversation.
    """
    if tokenizer is None:
        raise UserError(
            "the data contains conversations or prompt-completion pairs, which need a tokenizer with a chat template"
            " or an EOS token; set data.tokenizer, or data.format=text to train on the file as it is"
        )
    formatter = _ConversationFormatter(tokenizer, has_custom_template, stats)
    backend = tokenizers.unpadded_backend(tokenizer)
    dtype = tokenizers.token_dtype(tokenizer)
    token_offset = 0
    samples = map(formatter.sample, conversations)
    # Count the `place` string ("file, line N") too, or a long run of empty samples would make a batch grow unbounded.
    for batch in batch_by_size(samples, lambda item: len(item.formatted.text) + len(item.place), _BATCH_CHARS):
        texts = [without_surrogates(sample.formatted.text) for sample in batch]
        for sample, encoding in zip(batch, backend.encode_batch(texts, add_special_tokens=False), strict=True):
            ids = encoding.ids
            prefix_ids = [] if ids[:1] == sample.start else sample.start
            loss_mask = np.concatenate(
                [np.zeros(len(prefix_ids), bool), _spans_to_token_mask(encoding.offsets, sample.formatted.spans)]
            )
            loss_mask[:1] = False  # the first token has no context, so it cannot be a target
            for warning in sample.formatted.warnings:
                stats.add_chat_warning(warning, sample.place)
            if not loss_mask.any():
                stats.documents -= 1
                stats.skip("conversation without an answer to train on", sample.place)
                continue
            index_row = np.array([token_offset, len(loss_mask), loss_mask.argmax()], np.int64)
            yield {"tokens": np.array(prefix_ids + ids, dtype), "answers": loss_mask, "index": index_row}
            token_offset += len(loss_mask)


class _Sample(NamedTuple):
    formatted: FormattedConversation
    place: str  # file and line, for warnings
    start: list[int]  # token ids to prepend to the text, such as BOS


class _ConversationFormatter:
    """Renders conversations as training text, and records in `stats` which chat templates were used."""

    def __init__(self, tokenizer: Tokenizer, has_custom_template: bool, stats: ReadStats) -> None:
        self._tokenizer = tokenizer
        self._has_custom_template = has_custom_template
        self._stats = stats
        self._start = tokenizers.bos_token_ids(tokenizer)
        self._eos_texts = tokenizers.eos_token_strings(tokenizer)
        self._get_template = lru_cache(_TEMPLATE_CACHE_SIZE)(self._make_template)
        self._get_trl_source = cache(partial(tokenizers.training_template, tokenizer))

    def sample(self, conversation: Conversation) -> _Sample:
        if not conversation.trained:
            return _Sample(FormattedConversation("", []), conversation.place, [])
        if conversation.form == "completion" and not self._has_custom_template:
            return _Sample(self._concatenate_completion(conversation), conversation.place, self._start)
        if conversation.form == "chat" and not self._tokenizer.chat_template:
            raise UserError(
                f"got chat messages, but {self._tokenizer.name_or_path or 'the tokenizer'} has no chat template; choose"
                " an instruction-tuned model, or set data.chat_template to a Jinja file"
            )
        return _Sample(format_conversation(conversation, self._template_for(conversation)), conversation.place, [])

    def _concatenate_completion(self, conversation: Conversation) -> FormattedConversation:
        self._stats.record_template(NO_TEMPLATE)
        prompt, completion = (message["content"] for message in conversation.messages)
        if not completion.rstrip().endswith(self._eos_texts):
            completion += self._tokenizer.eos_token or ""
        warnings = [] if self._tokenizer.eos_token else [_NO_EOS_TOKEN]
        return FormattedConversation(prompt + completion, [(len(prompt), len(prompt) + len(completion))], warnings)

    def _template_for(self, conversation: Conversation) -> ChatTemplate:
        options_json = json.dumps(conversation.options or {}, default=str)
        if not self._tokenizer.chat_template:
            self._stats.record_template(INSTRUCTION_TEMPLATE)
            return self._get_template(tokenizers.instruction_template(self._tokenizer), options_json)
        source = tokenizers.chat_template(self._tokenizer, bool(conversation.tools))
        model_template = self._get_template(source, options_json)
        if (training_source := self._get_trl_source(source)) is not None:
            trl_template = self._get_template(training_source, options_json)
            # Prefer the TRL library's variant of the template, which marks the answers for the loss mask. For a chat
            # without tools or reasoning, first check that the variant is compatible with the model's template.
            if not _is_simple_chat(conversation) or model_template.can_be_replaced_by(trl_template):
                renders_same_text = (
                    _is_simple_chat(conversation) and model_template.probe_chat_text == trl_template.probe_chat_text
                )
                self._stats.record_template(TOKENIZER_TEMPLATE if renders_same_text else _TRAINING_TEMPLATE)
                return trl_template
        self._stats.record_template(TOKENIZER_TEMPLATE)
        return model_template

    def _make_template(self, source: str, options_json: str) -> ChatTemplate:
        return ChatTemplate(source, self._tokenizer, json.loads(options_json))


def _is_simple_chat(conversation: Conversation) -> bool:
    """Return whether a conversation has neither tools nor reasoning."""
    return not conversation.tools and not any(
        "tool_calls" in message or "reasoning_content" in message or "</think>" in message["content"]
        for message in conversation.messages
    )


def _spans_to_token_mask(offsets: list[Span], spans: list[Span]) -> npt.NDArray[np.bool_]:
    """Convert character `spans` to a token mask, given each token's character range (which may be empty)."""
    starts, ends = np.array(offsets, np.int64).reshape(-1, 2).T
    mask = np.zeros(len(ends), bool)
    for start, end in spans:
        end_token_index = max(starts.searchsorted(end), ends.searchsorted(end, "right"))
        mask[ends.searchsorted(start, "right") : end_token_index] = True
    return mask
