"""Data sets for language models: corpora, conversations and token files."""
