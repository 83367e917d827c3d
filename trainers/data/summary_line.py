"""Formatting helpers for the one-line dataset summary and for error messages."""

from collections.abc import Sequence

from gosgd.utils.errors import clip

_MAX_NAMES_SHOWN = 6


def pluralize(count: int, noun: str, plural: str | None = None) -> str:
    """Return a number with its noun, such as `1 file` or `1,200 files`."""
    if count == 1:
        return f"1 {noun}"
    return f"{count:,} {plural or noun + 's'}"


def name_list(names: Sequence[str]) -> str:
    """Join the first few names with commas, and abbreviate the rest as `...`."""
    shown_names = [clip(name, 40) for name in names[:_MAX_NAMES_SHOWN]]
    if len(names) > _MAX_NAMES_SHOWN:
        shown_names.append("...")
    return ", ".join(shown_names)


def join_with_and(names: Sequence[str]) -> str:
    """Return all names as in a sentence: `a, b and c`."""
    *leading_names, last_name = names
    return f"{', '.join(leading_names)} and {last_name}" if leading_names else last_name


def validation_note(amount: str) -> str:
    """Return a log phrase saying that `amount` (such as `500 samples`) of the training set is used for validation."""
    return f"evaluated instead, for validation: {amount} of the training set"


def summary_line(parts: Sequence[str], skipped: Sequence[str]) -> str:
    """Join the descriptions of the loaded and the skipped data into one line."""
    if skipped:
        parts = [*parts, f"skipped: {', '.join(skipped)}"]
    return "; ".join(parts)
