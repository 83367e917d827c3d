"""Column name normalization, and the usual names of target columns."""

import unicodedata

TARGET_NAMES = ("label", "labels", "class", "target")


def normalize_name(name: str) -> str:
    """Normalize the case, Unicode form and whitespace of a name for comparison."""
    return " ".join(unicodedata.normalize("NFKC", name).casefold().split())
