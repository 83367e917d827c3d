"""Damage that a process of a script has noticed. The supervisor shows the earliest finding of each kind."""

from __future__ import annotations

from typing import NamedTuple


class Finding(NamedTuple):
    """A warning about damaged weights, with the step and the rank at which it was noticed.

    Attributes:
        text: a warning, in which `{ranks}` stands for all ranks with a finding of this kind at this step.
    """

    kind: str
    step: int
    rank: int
    text: str
