"""The other rank of a transfer, for one step.

Both scripts make the same calls, so each side knows which message comes next. If another one comes, or the other side
begins a collective operation that this one has not reached, the two are *out of step*. Each then works alone until the
next step. So no script can deadlock them, and the ledger corrects a gradient that has not arrived.
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable, Mapping
from typing import Any

from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.synchronous.balancing.rows.links import Link, RowMessage
from gosgd.extras.run.trees import Parcel

TRIAL, SUMMARY = "trial", "summary"
ROWS, OUTPUTS, NO_ROWS = "rows", "outputs", "no rows"
BACKWARD, GRADIENTS, INPUT_GRADIENTS = "backward", "gradients", "input gradients"
_OPERATION, _STOP = "operation", "stop"

_POLL_S = 0.02
_PATIENCE_S = 120.0
"""The longest wait for a message. The other script may be waiting for this rank unseen, such as for a file."""


class Partner:
    """Exchanges the messages of one step with the other rank: an owner's helper, or a helper's owner.

    Args:
        links: those of this process that go in the right direction.
        step: the updates before it.
        fraction: of the owner's rows that the helper is to compute.

    Attributes:
        on_release: is called with the number of each part that the owner no longer needs.
    """

    def __init__(
        self, ranks: Ranks, links: Mapping[tuple[int, int], Link], process: tuple[int, int], step: int, fraction: float
    ) -> None:
        self._ranks = ranks
        self._links = links
        self._step = step
        self._operations = self._told = 0
        self._input_gradients: dict[int, Parcel] = {}
        self.process = process
        self.rank = process[0]
        self.fraction = fraction
        self.link = links.get(process)
        self.is_in_step = self.link is not None
        self.on_release: Callable[[int], Any] = lambda number: None

    def is_alive(self) -> bool:
        """Return whether its process runs."""
        status = self._ranks.status(self.rank)
        return status is not None and status.generation == self.process[1] and self._ranks.responds(self.rank, status)

    def send(self, kind: str, about: Any = None, parcels: list[Parcel] | None = None) -> None:
        """Send a message, unless the two are out of step."""
        if self.is_in_step and self.link is not None:
            self.link.send(self._step, kind, about, parcels)

    def note_operation(self) -> None:
        """Count a collective operation of this rank, during which it answers no message."""
        self._operations += 1

    def tell_of_wait(self) -> None:
        """Let the other rank know in which operation this one waits. Most operations are over before that is due."""
        if self._told < self._operations:
            self._told = self._operations
            if self.is_in_step:
                self.send(_OPERATION, self._operations)
            else:
                self.give_up()  # it may have connected anew, and wait there

    def give_up(self) -> None:
        """Work alone for the rest of the step."""
        self.is_in_step = False
        if (link := self._links.get(self.process)) is not None:
            link.send(self._step, _STOP)

    def expect(self, *kinds: str) -> RowMessage | None:
        """Wait for the next message. Return None if the two are out of step, or it is not of one of some kinds."""
        if not self.is_in_step:
            return None
        with self._ranks.waiting():
            while (message := self._next()) is not None:
                if message.kind in kinds:
                    return message
                if message.kind != _OPERATION or message.about > self._operations:
                    break
        self.give_up()
        return None

    def input_gradients(self, part: int) -> Parcel | None:
        """Wait for the gradients of a part's inputs. Those of other parts may come first."""
        while part not in self._input_gradients and (message := self.expect(INPUT_GRADIENTS)) is not None:
            self._input_gradients[message.about] = message.parcels[0]
        return self._input_gradients.pop(part, None)

    def _next(self) -> RowMessage | None:
        """Return the next message of this step."""
        link, deadline = self.link, time.monotonic() + _PATIENCE_S
        assert link is not None
        while True:
            message, link.ahead = link.ahead, None
            try:
                message = message or link.inbox.get(timeout=_POLL_S)
            except queue.Empty:
                self._ranks.while_waiting()
                if link.is_closed or not self.is_alive() or time.monotonic() > deadline:
                    return None
                if self._ranks.is_awaited_by(self.rank):  # before its step, so that it has not told of the operation
                    return None
                continue
            if message is None or message.step > self._step:
                link.ahead = message
                return None
            for number in message.released:
                link.outputs.pop(number, None)
                self.on_release(number)
            if message.step == self._step:
                return message
