"""Corpora: finding their files, reading documents, and tokenizing them once into a cache."""
