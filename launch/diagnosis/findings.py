"""Signs of corrupted weights detected by a script's ranks. The supervisor shows the earliest finding of each kind."""

from __future__ import annotations

from typing import NamedTuple


class Finding(NamedTuple):
    """A warning about corrupted weights, with the step and rank at which the problem was detected.

    Attributes:
        text: a warning, in which `{ranks}` stands for all ranks with a finding of this kind at this step.
    """

    kind: str
    step: int
    rank: int
    text: str
