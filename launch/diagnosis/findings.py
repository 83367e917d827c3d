"""Warnings about corrupted weights, which the ranks of a user script report to the supervisor."""

from __future__ import annotations

from typing import NamedTuple


class Finding(NamedTuple):
    """A warning about corrupted weights, with the step and rank at which the problem was detected."""

    kind: str
    step: int
    rank: int
    text: str  # the message; `{ranks}` is replaced by all ranks that reported the same problem at this step
