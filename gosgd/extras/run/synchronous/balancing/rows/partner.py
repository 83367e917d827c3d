"""One step's message exchange between an owner rank, which offloads samples, and a helper rank, which computes them.

Both ranks' scripts make the same calls, so each side knows which message comes next. If a different message arrives, or
the peer starts a collective that this rank has not reached, the two are *out of step*. Each then works alone until the
next step. No script can therefore deadlock them, and the `WorkLedger` corrects any gradient that did not arrive.
"""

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
_MESSAGE_TIMEOUT_S = 120.0
"""Timeout for a message, because the peer's script may wait for this rank undetected, for example by polling a file."""


class Partner:
    """Exchanges one step's load-balancing messages with one peer, which is an owner rank or a helper rank.

    Args:
        links: this process's links to helper ranks if it is an owner, and otherwise its links from owner ranks.
        step: the number of optimizer updates before this step.
        fraction: the fraction of the owner rank's batch that the helper rank should compute.

    Attributes:
        on_release: called with the ID of each offloaded part that the owner rank no longer needs.
    """

    def __init__(
        self, ranks: Ranks, links: Mapping[tuple[int, int], Link], process: tuple[int, int], step: int, fraction: float
    ) -> None:
        self._ranks = ranks
        self._links = links
        self._step = step
        self._operations = self._announced_operations = 0
        self._input_gradients: dict[int, Parcel] = {}
        self.process = process
        self.rank = process[0]
        self.fraction = fraction
        self.link = links.get(process)
        self.is_in_step = self.link is not None
        self.on_release: Callable[[int], Any] = lambda number: None

    def is_alive(self) -> bool:
        """Return whether the peer's process is responsive and has not been restarted."""
        status = self._ranks.status(self.rank)
        return status is not None and status.generation == self.process[1] and self._ranks.responds(self.rank, status)

    def send(self, kind: str, about: Any = None, parcels: list[Parcel] | None = None) -> None:
        if self.is_in_step and self.link is not None:
            self.link.send(self._step, kind, about, parcels)

    def note_operation(self) -> None:
        """Count a collective on this rank, which cannot answer the peer's messages while it runs."""
        self._operations += 1

    def tell_of_wait(self) -> None:
        """Tell the peer which collective this rank is blocked in. Most collectives finish before this is called."""
        if self._announced_operations < self._operations:
            self._announced_operations = self._operations
            if self.is_in_step:
                self.send(_OPERATION, self._operations)
            else:
                self.give_up()  # the peer may have reconnected, and be waiting on the new link

    def give_up(self) -> None:
        """Stop cooperating with the peer for the rest of the step, and tell it so."""
        self.is_in_step = False
        if (link := self._links.get(self.process)) is not None:
            link.send(self._step, _STOP)

    def expect(self, *kinds: str) -> RowMessage | None:
        """Wait for a message of one of `kinds`. If another arrives or the peer is lost, give up and return None."""
        if not self.is_in_step:
            return None
        with self._ranks.waiting():
            while (message := self._next_message()) is not None:
                if message.kind in kinds:
                    return message
                if message.kind != _OPERATION or message.about > self._operations:
                    break
        self.give_up()
        return None

    def input_gradients(self, part: int) -> Parcel | None:
        """Wait for the input gradients of an offloaded part, and buffer those of other parts that arrive first."""
        while part not in self._input_gradients and (message := self.expect(INPUT_GRADIENTS)) is not None:
            self._input_gradients[message.about] = message.parcels[0]
        return self._input_gradients.pop(part, None)

    def _next_message(self) -> RowMessage | None:
        """Return the next message of this step, or None if the peer has failed, timed out or moved on."""
        link, deadline = self.link, time.monotonic() + _MESSAGE_TIMEOUT_S
        assert link is not None
        while True:
            message, link.ahead = link.ahead, None
            try:
                message = message or link.inbox.get(timeout=_POLL_S)
            except queue.Empty:
                self._ranks.while_waiting()
                if link.is_closed or not self.is_alive() or time.monotonic() > deadline:
                    return None
                # The peer is blocked in a collective before its step has begun, so it cannot tell this rank.
                if self._ranks.is_awaited_by(self.rank):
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
