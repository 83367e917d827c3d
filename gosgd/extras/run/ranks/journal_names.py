"""The names of the journals' records on the board. Unlike other records, they are not copied to every host."""

from __future__ import annotations

ALL_JOURNALS, SEGMENT, FAILED = "journal-", "segment-", "failed"


def journal_prefix(rank: int) -> str:
    """Return the text with which the names of a rank's journal records begin."""
    return f"{ALL_JOURNALS}{rank}-"


def is_journal_data(name: str) -> bool:
    """Return whether a record holds journal entries. The mark of a failed journal does not, and reaches all hosts."""
    return name.startswith(ALL_JOURNALS) and not name.endswith(FAILED)


def is_versioned(name: str) -> bool:
    """Return whether a record is a part of a journal that gets overwritten, so that hosts may have outdated copies.

    Its modification time is its version: it grows with each write, and a copy has the time of its original.
    """
    return is_journal_data(name) and SEGMENT not in name
