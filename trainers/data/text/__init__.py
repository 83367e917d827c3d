"""Data sets for language models: corpora, conversations and token files."""

from gosgd.trainers.data.text.text_dataset import TextConfig, text, text_preview

__all__ = ["TextConfig", "text", "text_preview"]
