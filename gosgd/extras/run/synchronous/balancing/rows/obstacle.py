"""The reason why a pass cannot be divided."""

from __future__ import annotations


class NotDivisibleError(Exception):
    """A module gives another result if other ranks compute some of its rows. The text ends the sentence "the model".

    Attributes:
        allows_batches: whether another rank could still compute a full batch.
    """

    def __init__(self, reason: str, allows_batches: bool = False) -> None:
        super().__init__(reason)
        self.allows_batches = allows_batches
