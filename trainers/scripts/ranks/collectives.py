"""The one collective operation from which all others are made: every rank gets the parts of those that are alive.

Each rank writes its part to the board. If a rank is not waited for, another one writes an empty record in its place.
The first record counts, so all ranks get the same parts. A restarted process reads them again.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, deque
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from torch import Tensor

from gosgd.configs.support.errors import UserError
from gosgd.trainers.scripts.ranks.ranks import RESTART_S, Ranks
from gosgd.trainers.scripts.ranks.status import START, Position
from gosgd.trainers.scripts.ranks.tensor_records import decode, encode

_log = logging.getLogger("gosgd")

Parts = list[list[Tensor] | None]
"""The tensors of each rank of a group, or None if they are missing."""

_PAGE = 4096


class Waiting(Enum):
    """For whom an operation waits."""

    NOBODY = auto()
    """It returns the newest parts from the same place in the script."""
    THE_LIVING = auto()
    """For ranks that are in step; for operations between the steps of a loop."""
    RESTARTS = auto()
    """Also, for a while, for ranks that are restarted."""


_KEPT_BYTES = {Waiting.THE_LIVING: 256 * _PAGE, Waiting.RESTARTS: 16 * 2**20}
"""Size of its earlier parts that each rank keeps for restarted processes. Those from before the training all stay."""


class Call(NamedTuple):
    """A call of a collective operation.

    Attributes:
        name: the function of torch.distributed.
        members: the ranks of the group.
        source: the rank without whose part there is no right result.
    """

    name: str
    members: tuple[int, ...]
    tensors: Sequence[Tensor]
    source: int | None = None


class _Written(NamedTuple):
    position: Position
    name: str
    size: int


class Collectives:
    """Exchanges the parts of collective operations."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._position = START
        self._counts: Counter[tuple[int, ...]] = Counter()
        self._written: dict[Waiting, deque[_Written]] = {waiting: deque() for waiting in _KEPT_BYTES}
        self._sizes: Counter[Waiting] = Counter()
        self._reported: set[tuple[int, ...]] = set()

    def newest(self, call: Call, place: int) -> Parts:
        """Publish this rank's part, and return the last ones of the others from the same place in the script."""
        ranks = self._ranks
        prefix = f"newest-{place}-{_group_name(call.members)}"
        if call.name in ("all_gather", "barrier"):  # a trainer's logs would mix losses of different intervals
            return [[tensor.detach().clone() for tensor in call.tensors] for _ in call.members]
        if not ranks.is_guest:
            self._board.replace(f"{prefix}-{ranks.rank}", *encode(call.name, call.tensors))
        shapes = [tensor.shape for tensor in call.tensors]
        parts: Parts = []
        for rank in call.members:
            record = None if rank == ranks.visible_rank else self._board.get(f"{prefix}-{rank}")
            part = None if record is None else decode(record)[1]
            if part is None or [tensor.shape for tensor in part] != shapes:
                part = [tensor.detach().cpu().clone() for tensor in call.tensors]
            parts.append(part)
        return parts

    def gather(self, call: Call, waiting: Waiting) -> Parts:
        """Wait for the parts of the other ranks, and return all. At least one is there.

        Raises:
            UserError: the ranks call different operations.
        """
        ranks = self._ranks
        if ranks.own.position != self._position:
            self._position = ranks.own.position
            self._counts.clear()
        prefix = f"part-{self._position}-{_group_name(call.members)}-{self._counts[call.members]}"
        if ranks.own.generation and self._was_another_operation(call, prefix):
            parts = self._only_own(call)  # a script that has found its own checkpoint may take another path
            self._report_missing(call, parts)
            return parts
        self._counts[call.members] += 1
        if not ranks.is_guest:
            self._contribute(call, f"{prefix}-{ranks.rank}", waiting)
        parts = [self._part_of(rank, call, f"{prefix}-{rank}", waiting) for rank in call.members]
        if all(part is None for part in parts):
            return self._only_own(call)
        self._report_missing(call, parts)
        return parts

    def _was_another_operation(self, call: Call, prefix: str) -> bool:
        records = (self._board.get(f"{prefix}-{rank}") for rank in call.members)
        return any(record and decode(record)[0][0] != call.name for record in records)

    def _only_own(self, call: Call) -> Parts:
        own = [tensor.detach().cpu().clone() for tensor in call.tensors]
        return [own if rank == self._ranks.visible_rank else None for rank in call.members]

    def _contribute(self, call: Call, name: str, waiting: Waiting) -> None:
        ranks = self._ranks
        parts = encode((call.name, ranks.own.generation), call.tensors)
        is_first = self._board.put(name, *parts)
        if not is_first:
            ranks.set_in_step(False)
            return
        if not ranks.own.in_step and not ranks.repeats:
            others = ranks.others().values()
            ranks.set_in_step(all(other is None or other.position <= self._position for other in others))
        if self._position != START:
            self._keep(_Written(self._position, name, max(_PAGE, sum(map(len, parts)))), waiting)

    def _keep(self, written: _Written, waiting: Waiting) -> None:
        kept = self._written[waiting]
        # The others may still read the parts of the previous operation.
        in_use = {self._position, *(queue[-1].position for queue in self._written.values() if queue)}
        kept.append(written)
        self._sizes[waiting] += written.size
        while self._sizes[waiting] > _KEPT_BYTES[waiting] and kept[0].position not in in_use:
            oldest = kept.popleft()
            self._sizes[waiting] -= oldest.size
            self._board.remove(oldest.name)

    def _part_of(self, rank: int, call: Call, name: str, waiting: Waiting) -> list[Tensor] | None:
        ranks = self._ranks
        if rank == call.source or self._position == START:
            restart_s = math.inf
        else:
            restart_s = RESTART_S if waiting is Waiting.RESTARTS else 0.0

        def is_decided() -> bool:
            if self._board.has(name):
                return True
            status = ranks.status(rank)
            has_passed = status is not None and status.position > self._position
            return has_passed or not ranks.is_awaited(rank, status, restart_s)

        if rank != ranks.rank:
            ranks.wait(is_decided)
        if not self._board.has(name) and ranks.own.in_step and not ranks.is_guest and self._board.put(name):
            self._keep(_Written(self._position, name, _PAGE), waiting)
        record = self._board.get(name)
        if not record:
            return None
        (operation, generation), tensors = decode(record)
        if operation == call.name:
            return tensors
        if generation or ranks.own.generation or ranks.is_guest:
            return None
        raise UserError(
            f"rank {ranks.rank} calls torch.distributed.{call.name} while rank {rank} calls {operation}; all ranks must"
            " call the same collective operations in the same order"
        )

    def _report_missing(self, call: Call, parts: Parts) -> None:
        missing = tuple(rank for rank, part in zip(call.members, parts, strict=True) if part is None)
        is_news = missing and (*self._position[:2], *missing) not in self._reported
        # A restarted script that finds nothing left to train stays at the start, and its results are final.
        has_effect = self._ranks.own.in_step or self._position == START
        if not is_news or call.name == "barrier" or not has_effect:
            return
        if call.source is not None and call.source not in missing:
            return
        self._reported.add((*self._position[:2], *missing))
        _log.warning(
            "the result of torch.distributed.%s in epoch %d lacks the part of rank %s, which is dead or stopped; sums"
            " are scaled up, and elsewhere the part of another rank takes its place",
            call.name,
            self._position.epoch,
            ", ".join(map(str, missing)),
        )


def _group_name(members: tuple[int, ...]) -> str:
    return f"{sum(1 << rank for rank in members) % (2**61 - 1):x}"
