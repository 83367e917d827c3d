"""Hooks with which a launcher follows the exchange that a user's script builds."""

from __future__ import annotations


class Listener:
    """Is told about the life cycle of one exchange. This one does nothing."""

    def begins_at(self, steps: int) -> int:
        """Return the steps that the weights contain at the start. The listener may load newer weights first."""
        return steps

    def plans(self, total_steps: int) -> None:
        """Take note of the steps that all workers together will make."""

    def stepped(self) -> None:
        """React to a local step that has been counted."""

    def ends(self, last: bool) -> None:
        """React to the orderly end of the exchange, before its memory is released.

        Args:
            last: whether this worker's model is the consensus.
        """
