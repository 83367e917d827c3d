"""Turns documents into token ids, a bounded amount of text at a time."""

import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from gosgd.trainers.data.text.corpus.batching import batch_by_size
from gosgd.trainers.data.text.corpus.cache import Arrays
from gosgd.trainers.data.text.corpus.chats.chat_tokens import conversation_arrays
from gosgd.trainers.data.text.corpus.document_types import Conversation, Document, ReadStats, Text
from gosgd.trainers.hub.tokenizer import (
    Tokenizer,
    added_tokens,
    bos_token_ids,
    eos_token_strings,
    token_dtype,
    unpadded_backend,
)
from gosgd.utils.errors import UserError

_MAX_PIECE_CHARS = 1 << 14
"""Long texts are split into pieces of at most this many characters, so that they can be tokenized in parallel."""
_BATCH_CHARS = 1 << 19
"""Characters per tokenizer batch. The tokenizer needs about 100 bytes of memory per character."""
_LAST_SPACE_BETWEEN_WORDS = re.compile(r".*\w(?= \w)", re.DOTALL)
_LAST_LINE_BREAK = re.compile(r".*\w(?=\n)", re.DOTALL)
_DUMMY_PREFIX = "a"
"""Prepended to a chunk from the middle of a document, and removed again after tokenization.
Many tokenizers treat the start of a text specially, so the chunk would otherwise get different tokens."""


def tokenize_documents(
    documents: Iterator[Document],
    tokenizer: Tokenizer | None,
    separator: str | None,
    has_custom_template: bool,
    stats: ReadStats,
) -> Iterator[Arrays]:
    """Tokenize a corpus in chunks. Each holds `tokens`, and for chats a loss mask (`answers`) and offsets (`index`).

    Args:
        tokenizer: None if each byte is a token.
        separator: text between documents; None for the EOS token, or a line feed if there is no such token.
        has_custom_template: whether the user supplied a chat template. If not, prompt-completion pairs use no template.

    Raises:
        UserError: the corpus has both texts and conversations, or the tokenizer cannot format conversations.
    """
    first_doc = next(documents, None)
    if first_doc is None:
        return
    checked_documents = _check_same_type(itertools.chain([first_doc], documents), type(first_doc), stats)
    if isinstance(first_doc, Conversation):
        yield from conversation_arrays(checked_documents, tokenizer, has_custom_template, stats)
    elif tokenizer is None:
        yield from _encode_as_bytes(checked_documents, separator)
    else:
        yield from _encode_with_tokenizer(checked_documents, tokenizer, separator)


def _check_same_type(documents: Iterable[Document], document_type: type, stats: ReadStats) -> Iterator[Any]:
    for document in documents:
        if not isinstance(document, document_type):
            raise UserError(
                "data.path: got both texts and conversations, expected one kind; select files with a pattern such as"
                " 'folder/*.jsonl', or set data.column"
            )
        stats.documents += 1
        yield document


def _encode_as_bytes(texts: Iterable[Text], separator: str | None) -> Iterator[Arrays]:
    byte_buffer = bytearray()
    last_block = None
    for text in texts:
        if last_block is not None and separator is not None:
            byte_buffer += separator.encode()
        elif last_block is not None and not last_block.endswith("\n"):
            byte_buffer += b"\n"
        for last_block in text.blocks:
            byte_buffer += last_block.encode(errors="surrogateescape")
            if len(byte_buffer) >= _BATCH_CHARS:
                yield {"tokens": np.frombuffer(byte_buffer, np.uint8)}
                byte_buffer = bytearray()
    yield {"tokens": np.frombuffer(byte_buffer, np.uint8)}


class _TextPiece(NamedTuple):
    text: str
    begins_document: bool
    ends_document: bool

    @property
    def needs_dummy_prefix(self) -> bool:
        return not self.begins_document and self.text[:1].isspace()


def _encode_with_tokenizer(texts: Iterable[Text], tokenizer: Tokenizer, separator: str | None) -> Iterator[Arrays]:
    backend = unpadded_backend(tokenizer)
    prefix_ids = backend.encode(_DUMMY_PREFIX, add_special_tokens=False).ids
    bos_ids = bos_token_ids(tokenizer)
    if separator is None and tokenizer.eos_token_id is not None:
        eos_ids = [tokenizer.eos_token_id]
    else:
        eos_ids = backend.encode("\n" if separator is None else separator, add_special_tokens=False).ids
    if separator is None:
        end_markers = eos_token_strings(tokenizer)
    else:
        end_markers = (separator,) if separator in added_tokens(tokenizer) else ()
    if bos_ids == eos_ids:  # BOS and EOS are the same token, so write it only once between documents
        bos_ids = []
    last_id: list[int] = []
    all_pieces = (piece for text in texts for piece in _split_text(text))
    for pieces in batch_by_size(all_pieces, lambda piece: len(piece.text), _BATCH_CHARS):
        inputs = [_DUMMY_PREFIX + piece.text if piece.needs_dummy_prefix else piece.text for piece in pieces]
        ids: list[int] = []
        for piece, encoding in zip(pieces, backend.encode_batch_fast(inputs, add_special_tokens=False), strict=True):
            piece_ids = encoding.ids[len(prefix_ids) :] if piece.needs_dummy_prefix else encoding.ids
            # Do not add a BOS or EOS token if the document already has it.
            if piece.begins_document and piece_ids[:1] == last_id == [tokenizer.bos_token_id]:
                piece_ids = piece_ids[1:]
            elif piece.begins_document and piece_ids[:1] != bos_ids:
                ids += bos_ids
            ids += piece_ids
            if piece.ends_document and not piece.text.rstrip().endswith(end_markers):
                ids += eos_ids
            last_id = ids[-1:] or last_id
        yield {"tokens": np.array(ids, token_dtype(tokenizer))}


def _split_text(text: Text) -> Iterator[_TextPiece]:
    """Split a long text into chunks at word boundaries, where splitting does not change the tokenization."""
    buffer = ""
    is_first_piece = True
    for block in text.blocks:
        buffer += block
        start = 0
        while len(buffer) - start > _MAX_PIECE_CHARS:
            end = start + _MAX_PIECE_CHARS
            word = _LAST_SPACE_BETWEEN_WORDS.match(buffer, start, end) or _LAST_LINE_BREAK.match(buffer, start, end)
            split_at = end if word is None else word.end()
            yield _TextPiece(buffer[start:split_at], is_first_piece, ends_document=False)
            is_first_piece = False
            start = split_at
        buffer = buffer[start:]
    yield _TextPiece(buffer, is_first_piece, ends_document=True)
