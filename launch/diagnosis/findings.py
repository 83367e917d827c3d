"""Warnings that a rank's weights have become NaN or Inf, or differ from those of the other DDP ranks."""

from typing import NamedTuple


class Finding(NamedTuple):
    """A warning that weights are non-finite or differ between ranks, with the step and rank where this was seen."""

    kind: str
    step: int
    rank: int
    text: str  # the message; `{ranks}` is replaced by all ranks that reported the same problem at this step
