"""Finds the points in an arbitrary training loop at which it is safe to merge peers' weights into the model."""

from collections.abc import Callable
from types import FrameType

from gosgd.extras.run.call_places import place_of


class ExchangeTiming:
    """Calls `step` once per iteration, at a point where no pending backward pass needs the current weights.

    If one optimizer updates all weights, that point is right after its step. With several optimizers, as in a GAN, or
    with none, it is when the script returns to the call site of its first forward pass.
    """

    def __init__(self, step: Callable[[], None]) -> None:
        self._step = step
        self._follows_update: bool | None = None
        self._first_call_site: int | None = None
        self.is_due = False

    def before_forward(self, frame: FrameType) -> None:
        """Exchange weights if this forward pass begins a new iteration, and an exchange is due."""
        if not self._follows_update:
            call_site = place_of(frame)
            self._first_call_site = self._first_call_site or call_site
            if call_site == self._first_call_site:
                self.step_if_due()

    def after_backward(self) -> None:
        """Mark an exchange as due if no optimizer is known, because the script may update its weights by hand."""
        self.is_due |= self._follows_update is None

    def after_update(self, has_all_weights: Callable[[], bool]) -> None:
        """Exchange weights now if one optimizer updates all of them, and otherwise when the next iteration begins."""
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
