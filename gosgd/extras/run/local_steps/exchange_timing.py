"""Finds the moments at which weights may be merged in a loop whose structure is not known."""

from __future__ import annotations

from collections.abc import Callable
from types import FrameType

from gosgd.extras.run.call_places import place_of


class ExchangeTiming:
    """Calls `step` once in each iteration, when no backward pass needs the weights of a forward pass any more.

    With one optimizer for all weights that is after its update. With several, as in a GAN, or with none, it is when the
    script returns to the place of its first forward pass.

    Attributes:
        is_due: whether the weights have changed since the last `step`.
    """

    def __init__(self, step: Callable[[], None]) -> None:
        self._step = step
        self._follows_update: bool | None = None
        self._first_place: int | None = None
        self.is_due = False

    def before_forward(self, frame: FrameType) -> None:
        """Exchange weights if this forward pass begins a new iteration, and an exchange is due."""
        if not self._follows_update:
            place = place_of(frame)
            self._first_place = self._first_place or place
            if place == self._first_place:
                self.step_if_due()

    def after_backward(self) -> None:
        """Mark an exchange as due if no optimizer is known, because the script may update its weights by hand."""
        self.is_due |= self._follows_update is None

    def after_update(self, has_all_weights: Callable[[], bool]) -> None:
        """Exchange weights now, or at the next iteration if other optimizers follow.

        Args:
            has_all_weights: returns whether the optimizer updates all exchanged weights.
        """
        if self._follows_update is None:
            self._follows_update = has_all_weights()
        self.is_due = True
        if self._follows_update:
            self.step_if_due()

    def step_if_due(self) -> None:
        """Exchange weights if they have changed since the last exchange."""
        if self.is_due:
            self.is_due = False
            self._step()
