"""The comparison of the names of columns."""

from __future__ import annotations

import unicodedata

TARGET_NAMES = ("label", "labels", "class", "target")


def normalize_name(name: str) -> str:
    """Return a name without the differences of letter case, of Unicode forms and of spaces."""
    return " ".join(unicodedata.normalize("NFKC", name).casefold().split())
