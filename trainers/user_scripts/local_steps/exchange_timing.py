"""Finds the moments at which weights may be merged in a loop whose structure is not known."""

from __future__ import annotations

from collections.abc import Callable
from types import FrameType

from gosgd.trainers.user_scripts.call_places import place_of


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
        """Step if an iteration begins anew."""
        if not self._follows_update:
            place = place_of(frame)
            self._first_place = self._first_place or place
            if place == self._first_place:
                self.step_if_due()

    def after_backward(self) -> None:
        """Expect that a script without an optimizer changes the weights by hand."""
        self.is_due |= self._follows_update is None

    def after_update(self, has_all_weights: Callable[[], bool]) -> None:
        """Step, unless other optimizers follow.

        Args:
            has_all_weights: returns whether the optimizer updates all exchanged weights.
        """
        if self._follows_update is None:
            self._follows_update = has_all_weights()
        self.is_due = True
        if self._follows_update:
            self.step_if_due()

    def step_if_due(self) -> None:
        """Step if the weights have changed since the last time."""
        if self.is_due:
            self.is_due = False
            self._step()
