"""The order and timing in which a worker streams the blocks of its weights.

With N blocks, the k-th push of block b is due at position k + (b + 1) / N of the stream. The position is the mean
progress of all workers, and not the worker's own. A straggler thus sends as much per second as its peers. All workers
also send the same block over the same distance at about the same time, so each receives as much as it sends. Both keep
the masses nearly equal, which lowers the consensus error.
"""

import math
import random
from collections.abc import Hashable, Sequence

from gosgd.gossip.methods.gosgd.peer_selection import Chooser

_ROUNDING_TOLERANCE = 1e-6
"""Keeps a block that is due exactly at the end of a step from slipping into the next step."""


class BlockStream:
    """Tracks which blocks a worker has to send.

    Attributes:
        due: the number of receivers for each unsent block, least recently sent first if some had to wait. A waiting
            block does not go stale, because it is only copied when it leaves.
    """

    def __init__(self, blocks: int) -> None:
        self.due: dict[int, int] = {}
        self._blocks = blocks
        self._send_order = list(range(blocks))
        self._overdue: set[int] = set()  # blocks that have missed a whole push
        self._position = 0.0
        self._progress = 0.0
        self._members: Hashable = None

    @property
    def _turns(self) -> int:
        """Number of block messages that have been due since position 0."""
        return math.floor(self._position * self._blocks + _ROUNDING_TOLERANCE)

    def advance(self, mean: float, per_step: float, lead: float, rate: float = 1.0, members: Hashable = ()) -> None:
        """Move the stream forward, and add the blocks that it passes to `due`.

        Args:
            mean: the mean of a counter that each worker increases by about `per_step` in each of its steps.
            lead: this worker's steps minus the mean of all workers' steps.
            rate: pushes per unit of the counter.
            members: identifies the workers in the mean. If they change, the mean jumps, and the stream follows it
                without a burst. A worker that has just joined is then in phase with the others.
        """
        # Of equally fast workers, the first to finish a step should send the same blocks as the last. A worker that is
        # ahead therefore counts the step that the others are still computing.
        progress = mean + per_step * min(max(lead, 0.0), 1.0)
        if members != self._members:
            self._members = members
            self._progress = max(0.0, progress - per_step)
            self._position = rate * self._progress
        first_turn = self._turns
        if progress > self._progress:
            self._position += rate * (progress - self._progress)
            self._progress = progress
        turns = range(first_turn, self._turns)
        new = {turn % self._blocks: len(turns[i :: self._blocks]) for i, turn in enumerate(turns[: self._blocks])}
        self._overdue |= new.keys() & self.due.keys()
        order = self._send_order if self.due else new  # in the stream's order, no two workers share a receiver
        # Missed pushes do not add up to a burst.
        self.due = {block: count for block in order if (count := max(new.get(block, 0), self.due.get(block, 0)))}

    def mark_sent(self, block: int, postponed: int = 0) -> None:
        """Note that a block has left. It stays due for the pushes that were `postponed`."""
        del self.due[block]
        if postponed:
            self.due[block] = postponed
        self._overdue.discard(block)
        self._send_order.remove(block)
        self._send_order.append(block)

    def receivers(
        self,
        block: int,
        choose: Chooser,
        ranks: Sequence[int],
        rank: int,
        limit: int,
        generator: random.Random,
        postponed: int = 0,
    ) -> list[int]:
        """Return up to `limit` distinct receivers among `ranks` for a due block, without the last `postponed` ones."""
        count = min(self.due[block], limit, len(ranks)) - postponed
        # Each block is one push ahead of the previous one in the topology. A worker thus spreads its traffic over all
        # its neighbours, and two workers that are out of phase do not overload the same receiver for a whole push.
        end = len(range(block, self._turns, self._blocks)) + block - postponed
        if block in self._overdue:  # if it missed pushes regularly, it could reach the same neighbour every time
            end += generator.randrange(len(ranks) + 1)
        chosen: list[int] = []
        for push in range(end - count, end):
            candidates = [other for other in ranks if other not in chosen] if chosen else ranks
            if (receiver := choose(candidates, rank, push, generator)) is not None:
                chosen.append(receiver)
        return chosen
