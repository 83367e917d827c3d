"""The beginning of a corpus: as much as is tokenized within seconds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from gosgd.trainers.data.text.corpus.document_types import Document, ReadStats, Text

_MOST_CHARACTERS = 2_000_000
_MOST_CONVERSATIONS = 5000
"""A chat template needs its time also for a short conversation."""


def beginning_of(documents: Iterable[Document], account: ReadStats) -> Iterator[Document]:
    """Return the first documents, of which the last may be cut. The account notes whether anything is left."""
    characters = 0

    def first_blocks(text: Text) -> Iterator[str]:
        nonlocal characters
        for block in text.blocks:
            kept = block[: _MOST_CHARACTERS - characters]
            characters += len(kept)
            yield kept
            if len(kept) < len(block):
                account.is_partial = True
                return

    conversations = 0
    for document in documents:
        if characters >= _MOST_CHARACTERS or conversations >= _MOST_CONVERSATIONS:
            account.is_partial = True
            return
        if isinstance(document, Text):
            yield Text(first_blocks(document))
            if account.is_partial:
                return
        else:
            conversations += 1
            characters += len(str([document.messages, document.tools]))
            yield document
