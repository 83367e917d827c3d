"""Names of the journal records on the board. Unlike other records, they are not replicated to every host."""

ALL_JOURNALS, SEGMENT, FAILED = "journal-", "segment-", "failed"


def journal_prefix(rank: int) -> str:
    return f"{ALL_JOURNALS}{rank}-"


def is_journal_data(name: str) -> bool:
    """Return whether a record holds journal entries. The `FAILED` marker holds none, and is sent to all hosts."""
    return name.startswith(ALL_JOURNALS) and not name.endswith(FAILED)


def is_versioned(name: str) -> bool:
    """Return whether a record is a mutable part of a journal, of which other hosts may have stale copies.

    The modification time serves as the version: it increases with each write, and copies preserve it.
    """
    return is_journal_data(name) and SEGMENT not in name
