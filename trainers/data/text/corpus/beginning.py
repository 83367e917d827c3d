"""Truncates a corpus to a preview that can be tokenized within seconds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from gosgd.trainers.data.text.corpus.document_types import Document, ReadStats, Text

_MAX_CHARACTERS = 2_000_000
_MAX_CONVERSATIONS = 5000
"""Conversations are also limited by count, because rendering a chat template is slow even for short chats."""


def preview_documents(documents: Iterable[Document], stats: ReadStats) -> Iterator[Document]:
    """Yield documents up to the preview limits, and set `stats.is_partial` if the corpus was truncated."""
    characters = 0

    def first_blocks(text: Text) -> Iterator[str]:
        nonlocal characters
        for block in text.blocks:
            kept = block[: _MAX_CHARACTERS - characters]
            characters += len(kept)
            yield kept
            if len(kept) < len(block):
                stats.is_partial = True
                return

    conversations = 0
    for document in documents:
        if characters >= _MAX_CHARACTERS or conversations >= _MAX_CONVERSATIONS:
            stats.is_partial = True
            return
        if isinstance(document, Text):
            yield Text(first_blocks(document))
            if stats.is_partial:
                return
        else:
            conversations += 1
            characters += len(str([document.messages, document.tools]))
            yield document
