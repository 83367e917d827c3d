"""Truncates a corpus to a preview that can be tokenized within seconds."""

from collections.abc import Iterable, Iterator

from gosgd.trainers.data.text.corpus.document_types import Document, ReadStats, Text

_MAX_CHARACTERS = 2_000_000
_MAX_CONVERSATIONS = 5000
"""Maximum number of conversations in a data preview, because rendering a chat template is slow even for short chats."""


def preview_documents(documents: Iterable[Document], stats: ReadStats) -> Iterator[Document]:
    """Yield only the start of a corpus, for a quick preview. Set `stats.is_partial` if anything is left out."""
    num_chars = 0

    def truncated_blocks(text: Text) -> Iterator[str]:
        nonlocal num_chars
        for block in text.blocks:
            kept_text = block[: _MAX_CHARACTERS - num_chars]
            num_chars += len(kept_text)
            yield kept_text
            if len(kept_text) < len(block):
                stats.is_partial = True
                return

    num_conversations = 0
    for document in documents:
        if num_chars >= _MAX_CHARACTERS or num_conversations >= _MAX_CONVERSATIONS:
            stats.is_partial = True
            return
        if isinstance(document, Text):
            yield Text(truncated_blocks(document))
            if stats.is_partial:
                return
        else:
            num_conversations += 1
            num_chars += len(str([document.messages, document.tools]))
            yield document
