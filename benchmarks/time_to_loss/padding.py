"""Pads the computation of a step by sleeping, so that it takes as long as on a device of a given speed."""

from __future__ import annotations

import time

_GRADIENT_SHARE = 0.6
"""Part of a step for the forward and the backward pass. The rest is for clipping and the optimizer."""


class Padding:
    """A stopwatch for the computation of a worker. It is paused during communication, which thus adds to a step.

    A sleep that ends late, or a computation that takes too long, shortens the next sleeps by at most one step in total.

    Args:
        step_s: duration of a step. With 0 the worker never sleeps.

    Attributes:
        steps: completed steps.
        overruns: steps that had used up their duration before their last sleep.
        seconds: time of the computation and the sleeps.
    """

    def __init__(self, step_s: float) -> None:
        self.step_s = step_s
        self.steps = 0
        self.overruns = 0
        self.seconds = 0.0
        self._remaining = 0.0
        self._running_since: float | None = None

    def resume(self) -> None:
        """Count the time from now on as computation."""
        if self._running_since is None:
            self._running_since = time.monotonic()

    def pause(self) -> None:
        """Stop counting, because the engine may communicate now."""
        if self._running_since is not None:
            elapsed = time.monotonic() - self._running_since
            self._running_since = None
            self.seconds += elapsed
            self._remaining = max(self._remaining - elapsed, -2 * self.step_s)

    def finish_gradient(self) -> None:
        """Sleep until the device would have computed the gradient, and pause."""
        self._sleep(_GRADIENT_SHARE)

    def finish_update(self) -> None:
        """Sleep until the device would have updated the weights, and pause."""
        slept = self._sleep(1 - _GRADIENT_SHARE)
        self._remaining = max(self._remaining, -self.step_s)
        self.steps += 1
        if self.step_s and not slept:
            self.overruns += 1

    def _sleep(self, share: float) -> bool:
        self._remaining += share * self.step_s
        self.pause()
        if self._remaining <= 0:
            return False
        self.resume()
        time.sleep(self._remaining)
        self.pause()
        return True
