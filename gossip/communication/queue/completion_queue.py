"""Callbacks that run in order once the GPU has completed the work before them.

On a GPU, copies and merges are only enqueued, and the host does not wait for them. A callback notifies the peers once
the operation completes. Callbacks run in submission order, so peers see the same state changes as with a CPU, only
later. In particular, a message's push-sum weight is never forwarded before that message is acknowledged.
"""

from collections import deque
from collections.abc import Callable, Sequence

import torch
from torch import Event, Tensor

from gosgd.gossip.compression.arrays import Array
from gosgd.gossip.weights.divergence import event_recorder


class CompletionQueue:
    """FIFO queue of GPU events and their completion callbacks.

    Args:
        blocking: synchronize on each event immediately, so that GPU timing cannot affect the message order.
    """

    def __init__(self, blocking: bool = False) -> None:
        self._blocking = blocking
        self.waiting: deque[tuple[Event | None, Callable[[], None]]] = deque()  # pending (event, callback) pairs

    def add(self, event: Event | None, callback: Callable[[], None]) -> None:
        """Run `callback` after `event` and all earlier callbacks, or immediately if nothing is pending."""
        if event is None and not self.waiting:
            callback()
        else:
            self.waiting.append((event, callback))
            if self._blocking:
                self.finish()

    def read_later(self, scalars: Sequence[Array] | Tensor, use: Callable[..., None]) -> None:
        """Call `use` with the values of `scalars`, or of a vector, once the device has computed them."""
        if not isinstance(scalars, Tensor) and not isinstance(scalars[0], Tensor):
            self.add(None, lambda: use(*scalars))
            return
        vector = scalars if isinstance(scalars, Tensor) else torch.stack([*scalars])
        on_host, record = vector.to("cpu", non_blocking=True), event_recorder(vector)
        self.add(None if record is None else record(), lambda: use(*on_host.tolist()))

    def run_completed(self) -> None:
        """Run the callbacks whose events have completed, without blocking."""
        while self.waiting and ((event := self.waiting[0][0]) is None or event.query()):
            self.waiting.popleft()[1]()

    def finish(self) -> None:
        """Wait for the device and run all callbacks."""
        while self.waiting:
            event = self.waiting[0][0]
            if event is not None:
                event.synchronize()
            self.waiting.popleft()[1]()
