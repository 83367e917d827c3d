"""Turns documents into token ids, a bounded amount of text at a time."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from gosgd.trainers.data.text.corpus.batching import batches_of
from gosgd.trainers.data.text.corpus.cache import Arrays
from gosgd.trainers.data.text.corpus.chats.chat_tokens import conversation_arrays
from gosgd.trainers.data.text.corpus.document_types import Conversation, Document, ReadStats, Text
from gosgd.trainers.hub.tokenizer import Tokenizer, added_tokens, end_texts, plain_backend, start_ids, token_dtype
from gosgd.utils.errors import UserError

_PIECE = 1 << 14
"""Characters after which a long text is cut, so that several threads tokenize it."""
_BATCH = 1 << 19
"""Characters that are tokenized at once. The tokenizer needs about 100 bytes of memory for each."""
_LAST_SPACE_BETWEEN_WORDS = re.compile(r".*\w(?= \w)", re.DOTALL)
_LAST_LINE_BREAK = re.compile(r".*\w(?=\n)", re.DOTALL)
_ANCHOR = "a"
"""Stands for the word before a cut. Many tokenizers treat the beginning of a text in a special way."""


def arrays_of(
    documents: Iterator[Document],
    tokenizer: Tokenizer | None,
    separator: str | None,
    has_given_template: bool,
    account: ReadStats,
) -> Iterator[Arrays]:
    """Tokenize a corpus. The array `tokens` has the ids; conversations have further arrays.

    Args:
        tokenizer: None if each byte is a token.
        separator: see `data.separator`.
        has_given_template: whether `data.chat_template` is set.

    Raises:
        UserError: the corpus has both texts and conversations, or the tokenizer cannot format conversations.
    """
    first = next(documents, None)
    if first is None:
        return
    alike = _alike(itertools.chain([first], documents), type(first), account)
    if isinstance(first, Conversation):
        yield from conversation_arrays(alike, tokenizer, has_given_template, account)
    elif tokenizer is None:
        yield from _bytes(alike, separator)
    else:
        yield from _tokens(alike, tokenizer, separator)


def _alike(documents: Iterable[Document], kind: type, account: ReadStats) -> Iterator[Any]:
    for document in documents:
        if not isinstance(document, kind):
            raise UserError(
                "data.path: got both texts and conversations, expected one kind; select files with a pattern such as"
                " 'folder/*.jsonl', or set data.column"
            )
        account.documents += 1
        yield document


def _bytes(texts: Iterable[Text], separator: str | None) -> Iterator[Arrays]:
    pending = bytearray()
    last_block = None
    for text in texts:
        if last_block is not None and separator is not None:
            pending += separator.encode()
        elif last_block is not None and not last_block.endswith("\n"):
            pending += b"\n"
        for last_block in text.blocks:
            pending += last_block.encode(errors="surrogateescape")
            if len(pending) >= _BATCH:
                yield {"tokens": np.frombuffer(pending, np.uint8)}
                pending = bytearray()
    yield {"tokens": np.frombuffer(pending, np.uint8)}


class _Piece(NamedTuple):
    text: str
    begins_document: bool
    ends_document: bool

    @property
    def needs_anchor(self) -> bool:
        return not self.begins_document and self.text[:1].isspace()


def _tokens(texts: Iterable[Text], tokenizer: Tokenizer, separator: str | None) -> Iterator[Arrays]:
    backend = plain_backend(tokenizer)
    anchor = backend.encode(_ANCHOR, add_special_tokens=False).ids
    start = start_ids(tokenizer)
    if separator is None and tokenizer.eos_token_id is not None:
        end = [tokenizer.eos_token_id]
    else:
        end = backend.encode("\n" if separator is None else separator, add_special_tokens=False).ids
    if separator is None:
        own_ends = end_texts(tokenizer)
    else:
        own_ends = (separator,) if separator in added_tokens(tokenizer) else ()
    if start == end:  # one token both ends a document and begins the next
        start = []
    last: list[int] = []
    all_pieces = (piece for text in texts for piece in _pieces(text))
    for pieces in batches_of(all_pieces, lambda piece: len(piece.text), _BATCH):
        anchored = [_ANCHOR + piece.text if piece.needs_anchor else piece.text for piece in pieces]
        ids: list[int] = []
        for piece, encoding in zip(pieces, backend.encode_batch_fast(anchored, add_special_tokens=False), strict=True):
            own = encoding.ids[len(anchor) :] if piece.needs_anchor else encoding.ids
            # A document that has its start or end token gets no second one.
            if piece.begins_document and own[:1] == last == [tokenizer.bos_token_id]:
                own = own[1:]
            elif piece.begins_document and own[:1] != start:
                ids += start
            ids += own
            if piece.ends_document and not piece.text.rstrip().endswith(own_ends):
                ids += end
            last = ids[-1:] or last
        yield {"tokens": np.array(ids, token_dtype(tokenizer))}


def _pieces(text: Text) -> Iterator[_Piece]:
    """Cut a text after words, where no token spans the cut, so that the pieces have the tokens of the whole text."""
    rest = ""
    begins = True
    for block in text.blocks:
        rest += block
        start = 0
        while len(rest) - start > _PIECE:
            end = start + _PIECE
            word = _LAST_SPACE_BETWEEN_WORDS.match(rest, start, end) or _LAST_LINE_BREAK.match(rest, start, end)
            cut = end if word is None else word.end()
            yield _Piece(rest[start:cut], begins, ends_document=False)
            begins = False
            start = cut
        rest = rest[start:]
    yield _Piece(rest, begins, ends_document=True)
