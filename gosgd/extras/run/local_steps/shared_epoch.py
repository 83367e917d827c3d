"""Division of one epoch among ranks of unequal speed.

Every rank publishes the batches that the script's own sampler gives it, and uses them in their order. A rank that has
used its share continues with those of the others, from their ends. A record on the board claims each part. So on one
host every batch is used once; between hosts, two ranks may claim the same part at the same moment.

In a worker of several processes the first one claims, and each takes the part of its own counterpart.
"""

from __future__ import annotations

import itertools
import math
import pickle
import random
from collections import deque
from collections.abc import Iterable
from typing import Any

import torch

from gosgd.extras.run.local_steps.meeting import met_record
from gosgd.extras.run.local_steps.step_mode import Obstacle, StepMode
from gosgd.extras.run.ranks.ranks import Presence, Ranks
from gosgd.extras.run.ranks.status import END, Position, Status
from gosgd.extras.run.watched_pass import Batch

_PARTS = 1000
"""Largest number of claims on one share. Each is a file in shared memory."""
_FASTER = 1.5
"""A rank leaves its last batches only to ranks that are clearly faster, so that no two leave them to each other."""
_FASTEST = 10
"""Largest ratio of speeds that counts. A rank does not return to an epoch that it has left, and speeds change."""


class SharedEpoch:
    """Claims the batches of one epoch for this rank: first those of its own share, then those of slower ranks.

    Args:
        epoch: the position at which it begins.
        own: the share of this rank.
        samples: length of the data set.
        skipped: batches at the start of every share that an earlier job has used.
        together: number of consecutive batches that the same rank must get.

    Attributes:
        length: batches in a share.
        split: number of this rank's batches for one of a share. A host that joins may have less memory.
        reserved: batches at the start of a share that no other rank takes from a living owner. It may have loaded them
            before it knew that the loader is that of the training.
    """

    def __init__(
        self,
        ranks: Ranks,
        mode: StepMode,
        epoch: Position,
        own: list[Batch],
        samples: int,
        skipped: int = 0,
        together: int = 1,
    ) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._mode = mode
        self._epoch = epoch
        self._samples = samples
        self._skipped = skipped
        self.reserved = 0
        self._shares: dict[int, list[Batch]] = {}
        self._written: list[str] = []
        self._claimed: set[int] = set()
        self._taken: deque[Batch] = deque()
        self._has_declined = False
        self._group = ranks.group
        self._is_over = self._group.agree(lambda: skipped >= len(own) or self._has_been_completed(ranks.others()))
        if not self._is_over:
            self._publish(ranks.visible_rank, own)
        self._own = self._share(ranks.visible_rank) or own
        self.length = len(self._own)
        self.split = max(1, round(_size(self._own[0]) / _size(own[0]))) if ranks.is_extra_worker else 1
        self._part_size = together * math.ceil(self.length / together / _PARTS)
        self._unseen = dict.fromkeys(range(0, ranks.size, ranks.group.size), math.ceil(self.length / self._part_size))
        if ranks.own.used_in < epoch:
            ranks.own.used, ranks.own.used_in = 0, epoch

    # ---- shares

    def _publish(self, rank: int, share: list[Batch]) -> None:
        name = share_record(self._epoch, rank)
        if self._board.put(name, pickle.dumps((self._samples, share))):
            self._written.append(name)

    def _share(self, rank: int) -> list[Batch] | None:
        if rank not in self._shares and (record := self._board.get(share_record(self._epoch, rank))):
            samples, share = pickle.loads(record)
            self._shares[rank] = share if samples == self._samples else []
        return self._shares.get(rank)

    def _wait_for_shares(self) -> None:
        ranks = self._ranks

        def will_publish(rank: int) -> bool:
            status = ranks.status(rank)
            is_before = status is None or status.position < self._epoch._replace(step=END)
            return is_before and ranks.presence(rank, status) is Presence.PRESENT

        for rank in set(range(ranks.size)) - {ranks.rank}:
            ranks.wait(lambda: self._share(rank) is not None or not will_publish(rank))  # noqa: B023

    def obstacle(self) -> Obstacle | None:
        """Wait for the shares of the others, and return why ranks cannot take each other's batches, if so."""
        found: tuple[Any, ...] = self._group.agree(lambda: tuple(self._find_obstacle() or ()))
        return Obstacle(*found) if found else None

    def _find_obstacle(self) -> Obstacle | None:
        self._wait_for_shares()
        shares = list(self._shares.values())
        if any(len(share) != self.length for share in shares):
            return Obstacle("the ranks have data sets or loaders of different lengths", "", is_certain=True)
        indices = [index for share in shares for index in _indices(share)]
        padding = self._ranks.size * max(map(_size, self._own))
        if len(indices) - len(set(indices)) > padding:
            return Obstacle("an epoch has some indices more than once, on one rank or on several", "", is_certain=True)
        return None

    def _make_missing_shares(self) -> None:
        """Give the ranks that are dead the samples that no other rank has, if these are about as many as they lack."""
        missing = [rank for rank in range(self._ranks.size) if self._share(rank) is None]
        sizes = set(map(_size, self._own[:-1]))
        if not missing or len(sizes) != 1:  # batches of several sizes may be limited by the lengths of their samples
            return
        (size,) = sizes
        unused = sorted(set(range(self._samples)).difference(*map(_indices, self._shares.values())))
        if len(unused) > (len(missing) * self.length + self._ranks.size) * size:
            return
        random.Random(str(self._epoch)).shuffle(unused)
        if _size(self._own[-1]) == size:  # the script may rely on `drop_last`
            del unused[len(unused) - len(unused) % size :]
        batches = [unused[first : first + size] for first in range(0, len(unused), size)]
        for place, rank in enumerate(missing):
            share = batches[place :: len(missing)][: self.length]
            self._publish(rank, share if isinstance(self._own[0], Iterable) else _indices(share))

    # ---- batches

    def _claim_name(self, owner: int, part: int) -> str:
        return f"claim-{self._epoch}-{owner}-{part}"

    def _claim(self, owner: int, part: int) -> bool:
        name = self._claim_name(owner, part)
        if not self._board.put(name):
            return False
        self._written.append(name)
        return True

    def next_own(self, first: int) -> tuple[int, Batch] | None:
        """Return the number and the indices of this rank's next free batch, without claiming it."""
        number = self._group.agree(lambda: self._next_free(first))
        return None if number is None else (number, self._own[number])

    def _next_free(self, first: int) -> int | None:
        if self._ranks.is_extra_worker or self._is_over or self._has_declined:
            return None
        for number in range(max(first, self._skipped), self.length):
            part = number // self._part_size
            if part in self._claimed or not self._board.has(self._claim_name(self._ranks.rank, part)):
                return number
        return None

    def claim_own(self, number: int, held: int) -> bool:
        """Claim a batch of this rank's share just before it is used, and return whether it is still to be used.

        Args:
            held: batches that this rank has claimed and not finished.
        """
        return self._group.agree(lambda: self._claim_own(number, held))

    def _claim_own(self, number: int, held: int) -> bool:
        part = number // self._part_size
        if part in self._claimed:
            return True
        if self._ranks.is_extra_worker or number < self._skipped or self.is_over():
            return False
        if self._has_declined or (number >= self.reserved and self._declines(held)):
            self._has_declined = True
            self._mode.note_unequal_steps()
            return False
        if self._claim(self._ranks.rank, part):
            self._claimed.add(part)
        return part in self._claimed

    def take_from_others(self, held: int) -> Batch | None:
        """Claim and return a batch of another rank, or return None if none is left."""
        if not self._taken and (claimed := self._group.agree(lambda: self._claim_part(held))) is not None:
            owner, part = claimed
            batches = self._part(owner + self._group.index, part)
            self._taken.extend(batches if self.split == 1 else _smaller(batches, self.split))
        return self._taken.popleft() if self._taken else None

    def _part(self, rank: int, part: int) -> list[Batch]:
        return (self._share(rank) or [])[part * self._part_size : (part + 1) * self._part_size]

    def _other_workers(self) -> dict[int, Status | None]:
        """Return the status of the first process of each other worker."""
        own = self._ranks.rank - self._group.index
        return {
            rank: status
            for rank, status in self._ranks.others().items()
            if rank % self._group.size == 0 and rank != own
        }

    def _claim_part(self, held: int) -> tuple[int, int] | None:
        """Claim the last free part of the worker that would end last, and return its owner and its number."""
        if not self._mode.by_speed or self._has_declined or self.is_over():
            return None
        self._wait_for_shares()
        self._make_missing_shares()
        if self._declines(held):
            return None
        others = {rank: status for rank, status in self._other_workers().items() if rank < self._ranks.size}

        def remaining_s(rank: int) -> float:
            status = others[rank]
            if status is None or self._ranks.presence(rank, status) is not Presence.PRESENT:
                return math.inf
            return (self._unseen[rank] * self._part_size - self._used_by(status)) * status.batch_s

        for rank, seconds in sorted(((rank, remaining_s(rank)) for rank in others), key=lambda one: -one[1]):
            first = max(self._skipped, self.reserved if math.isfinite(seconds) else 0)
            while self._unseen[rank] > math.ceil(first / self._part_size):
                self._unseen[rank] -= 1
                part = self._unseen[rank]
                lengths = {len(self._part(rank + index, part)) for index in range(self._group.size)}
                if len(lengths) == 1 and lengths != {0} and self._claim(rank, part):
                    self._mode.note_unequal_steps()
                    return rank, part
        return None

    def _declines(self, held: int) -> bool:
        """Return whether faster ranks would finish the epoch before this one has finished a further part."""
        own_s = self._ranks.own.batch_s
        if not self._mode.by_speed:
            return False
        others = self._other_workers()
        in_epoch = self._epoch._replace(step=END)
        faster = {
            rank: status
            for rank, status in others.items()
            if status and 0 < _FASTER * status.batch_s < own_s and self._epoch <= status.position < in_epoch
        }
        if not faster:
            return False
        left = (self.length - self._used(others)) * self._ranks.workers - held
        needed_s = own_s * (held + self._part_size)
        rate = sum(1 / max(status.batch_s, own_s / _FASTEST) for status in faster.values())
        are_sooner = left / rate < needed_s
        return are_sooner and all(self._ranks.presence(*one) is Presence.PRESENT for one in faster.items())

    # ---- progress

    def _has_been_completed(self, others: dict[int, Status | None]) -> bool:
        end = self._epoch._replace(step=END)
        is_past = any(status and end <= status.met for status in others.values())
        return is_past or end < self._ranks.own.earlier or self._board.has(met_record(end))

    def is_over(self) -> bool:
        """Return whether the others have completed the epoch without this rank."""
        end = met_record(self._epoch._replace(step=END))
        self._is_over = self._group.agree(lambda: self._is_over or self._board.has(end))
        return self._is_over

    def _used_by(self, status: Status | None) -> int:
        return status.used if status is not None and status.used_in == self._epoch else 0

    def _used(self, others: dict[int, Status | None]) -> float:
        return self._skipped + sum(map(self._used_by, [self._ranks.own, *others.values()])) / self._ranks.workers

    def progress(self) -> float:
        """Return the batches that each rank would have begun if all were equally fast."""
        return self._group.agree(
            lambda: self.length if self.is_over() else min(self.length, self._used(self._other_workers()))
        )

    def remove_records(self) -> None:
        """Remove the shares and claims of this process, after all ranks have completed the epoch."""
        for name in [*self._written, share_record(self._epoch, self._ranks.rank)]:
            self._board.remove(name)


def share_record(epoch: Position, rank: int) -> str:
    """Return the name of the record with a rank's batches."""
    return f"share-{epoch}-{rank}"


def has_plain_indices(share: list[Batch]) -> bool:
    """Return whether the batches consist of whole numbers, which mean the same in another process."""
    return bool(share) and all(hasattr(index, "__index__") for index in _elements(share[:1]))


def _size(batch: Batch) -> int:
    return len(_indices([batch]))


def _smaller(batches: list[Batch], split: int) -> list[Batch]:
    pieces = (torch.tensor(_indices([batch]), device="cpu").tensor_split(split) for batch in batches)
    return [piece.tolist() for parts in pieces for piece in parts if len(piece)]


def _elements(share: list[Batch]) -> Iterable[Any]:
    return itertools.chain.from_iterable(batch if isinstance(batch, Iterable) else [batch] for batch in share)


def _indices(share: list[Batch]) -> list[int]:
    return list(map(int, _elements(share)))
