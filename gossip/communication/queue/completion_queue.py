"""Callbacks that run in order once the GPU has completed the work before them.

On a GPU a call only enqueues a copy or a merge, and the host does not wait for it. A callback stores the control words
once the GPU has completed the operation. Callbacks run in the order of the operations. So the control words pass
through the same states as on a CPU, only later: mass that a merge brings is never passed on before the message is
acknowledged.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from torch import Event


class CompletionQueue:
    """Events and the callbacks that wait for them, oldest first.

    Args:
        blocking: whether to wait for each event at once, so that the speed of the GPU has no effect on the order.
    """

    def __init__(self, blocking: bool = False) -> None:
        self._blocking = blocking
        self.waiting: deque[tuple[Event | None, Callable[[], None]]] = deque()

    def add(self, event: Event | None, callback: Callable[[], None]) -> None:
        """Call `callback` after an event and after all earlier callbacks; at once if there is nothing to wait for."""
        if event is None and not self.waiting:
            callback()
        else:
            self.waiting.append((event, callback))
            if self._blocking:
                self.finish()

    def run_completed(self) -> None:
        """Run the callbacks whose events the device has reached; never waits."""
        while self.waiting and ((event := self.waiting[0][0]) is None or event.query()):
            self.waiting.popleft()[1]()

    def finish(self) -> None:
        """Wait for the device and run all callbacks."""
        while self.waiting:
            event = self.waiting[0][0]
            if event is not None:
                event.synchronize()
            self.waiting.popleft()[1]()
