"""Work stealing: distributes the batches of one epoch among ranks of different speeds.

Each rank publishes its share, the list of batches from the script's own sampler, and processes it from the front. A
rank that has finished its share steals from the back of other ranks' shares. Shares are divided into parts of one or
more batches, and a rank claims a part by creating a record on the board. On one host, each batch is therefore used
exactly once. Across hosts, two ranks may claim the same part at the same moment.

In a multi-process worker, the first process makes the claims. Each process then takes that part from the process with
the same index in the other worker.
"""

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

_MAX_PARTS = 1000
"""Maximum number of parts per share, because each claim on a part is a file in shared memory."""
_MIN_SPEED_RATIO = 1.5
"""A rank leaves its last batches only to ranks this many times faster, so two ranks never defer to each other."""
_MAX_SPEED_RATIO = 10
"""Cap on the assumed speed ratio, because speeds change, and a rank that gives up its batches cannot take them back."""


class SharedEpoch:
    """Claims one epoch's batches for this rank: first its own share, then batches stolen from slower ranks.

    Args:
        epoch: the position at which the epoch starts.
        own: this rank's share, the batches that its sampler yields.
        samples: length of the data set.
        skipped: number of batches at the start of every share that were consumed before the job resumed.
        together: number of consecutive batches that must go to the same rank, for gradient accumulation.

    Attributes:
        length: number of batches in a share.
        split: number of smaller batches into which this rank splits a stolen batch. A host that joins later may have
            less memory, and so a smaller batch size.
        reserved: number of batches at the start of a share that cannot be stolen from a live rank. That rank may have
            loaded them before it identified the training loader.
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
        self._stolen: deque[Batch] = deque()
        self._has_declined = False
        self._group = ranks.group
        self._is_over = self._group.agree(lambda: skipped >= len(own) or self._has_been_completed(ranks.others()))
        if not self._is_over:
            self._publish(ranks.visible_rank, own)
        self._own = self._share(ranks.visible_rank) or own
        self.length = len(self._own)
        self.split = max(1, round(_batch_size(self._own[0]) / _batch_size(own[0]))) if ranks.is_extra_worker else 1
        self._part_size = together * math.ceil(self.length / together / _MAX_PARTS)
        self._parts_left = dict.fromkeys(
            range(0, ranks.size, ranks.group.size), math.ceil(self.length / self._part_size)
        )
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
        """Wait for the other ranks' shares, and return the reason why work stealing is impossible, or None."""
        found: tuple[Any, ...] = self._group.agree(lambda: tuple(self._find_obstacle() or ()))
        return Obstacle(*found) if found else None

    def _find_obstacle(self) -> Obstacle | None:
        self._wait_for_shares()
        shares = list(self._shares.values())
        if any(len(share) != self.length for share in shares):
            return Obstacle("the ranks have data sets or loaders of different lengths", "", is_certain=True)
        indices = [index for share in shares for index in _indices(share)]
        padding = self._ranks.size * max(map(_batch_size, self._own))
        if len(indices) - len(set(indices)) > padding:
            return Obstacle("an epoch has some indices more than once, on one rank or on several", "", is_certain=True)
        return None

    def _make_missing_shares(self) -> None:
        """Rebuild failed ranks' shares from the samples that are in no other share, unless too many are left over."""
        missing = [rank for rank in range(self._ranks.size) if self._share(rank) is None]
        sizes = set(map(_batch_size, self._own[:-1]))
        if not missing or len(sizes) != 1:  # varying batch sizes may depend on sample lengths, which are unknown
            return
        (size,) = sizes
        unused = sorted(set(range(self._samples)).difference(*map(_indices, self._shares.values())))
        if len(unused) > (len(missing) * self.length + self._ranks.size) * size:
            return
        random.Random(str(self._epoch)).shuffle(unused)
        if _batch_size(self._own[-1]) == size:  # the script may rely on `drop_last`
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
        """Return the number and sample indices of the next free batch in this rank's share, without claiming it."""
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
        """Claim a batch of this rank's share just before training on it. Return False if it must be skipped.

        Args:
            held: number of batches that this rank has claimed but not yet processed.
        """
        return self._group.agree(lambda: self._claim_own(number, held))

    def _claim_own(self, number: int, held: int) -> bool:
        part = number // self._part_size
        if part in self._claimed:
            return True
        if self._ranks.is_extra_worker or number < self._skipped or self.is_over():
            return False
        if self._has_declined or (number >= self.reserved and self._should_leave_to_faster_ranks(held)):
            self._has_declined = True
            self._mode.note_unequal_steps()
            return False
        if self._claim(self._ranks.rank, part):
            self._claimed.add(part)
        return part in self._claimed

    def take_from_others(self, held: int) -> Batch | None:
        """Steal and return a batch of another rank, or return None if there is none to steal."""
        if not self._stolen and (claimed := self._group.agree(lambda: self._claim_part(held))) is not None:
            owner, part = claimed
            batches = self._part(owner + self._group.index, part)
            self._stolen.extend(batches if self.split == 1 else _split_batches(batches, self.split))
        return self._stolen.popleft() if self._stolen else None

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
        """Claim the last free part of the worker expected to finish last. Return that worker's rank and the part."""
        if not self._mode.by_speed or self._has_declined or self.is_over():
            return None
        self._wait_for_shares()
        self._make_missing_shares()
        if self._should_leave_to_faster_ranks(held):
            return None
        others = {rank: status for rank, status in self._other_workers().items() if rank < self._ranks.size}

        def remaining_s(rank: int) -> float:
            status = others[rank]
            if status is None or self._ranks.presence(rank, status) is not Presence.PRESENT:
                return math.inf
            return (self._parts_left[rank] * self._part_size - self._used_by(status)) * status.batch_s

        for rank, seconds in sorted(((rank, remaining_s(rank)) for rank in others), key=lambda one: -one[1]):
            first = max(self._skipped, self.reserved if math.isfinite(seconds) else 0)
            while self._parts_left[rank] > math.ceil(first / self._part_size):
                self._parts_left[rank] -= 1
                part = self._parts_left[rank]
                lengths = {len(self._part(rank + index, part)) for index in range(self._group.size)}
                if len(lengths) == 1 and lengths != {0} and self._claim(rank, part):
                    self._mode.note_unequal_steps()
                    return rank, part
        return None

    def _should_leave_to_faster_ranks(self, held: int) -> bool:
        """Return whether faster ranks would finish the whole epoch before this rank could finish one more part."""
        own_s = self._ranks.own.batch_s
        if not self._mode.by_speed:
            return False
        others = self._other_workers()
        in_epoch = self._epoch._replace(step=END)
        faster = {
            rank: status
            for rank, status in others.items()
            if status and 0 < _MIN_SPEED_RATIO * status.batch_s < own_s and self._epoch <= status.position < in_epoch
        }
        if not faster:
            return False
        left = (self.length - self._used(others)) * self._ranks.workers - held
        needed_s = own_s * (held + self._part_size)
        rate = sum(1 / max(status.batch_s, own_s / _MAX_SPEED_RATIO) for status in faster.values())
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
        """Return the epoch's progress as the mean number of batches that each worker has started."""
        return self._group.agree(
            lambda: self.length if self.is_over() else min(self.length, self._used(self._other_workers()))
        )

    def remove_records(self) -> None:
        """Remove this process's shares and claims from the board, after all ranks have completed the epoch."""
        for name in [*self._written, share_record(self._epoch, self._ranks.rank)]:
            self._board.remove(name)


def share_record(epoch: Position, rank: int) -> str:
    """Return the name of the board record that lists a rank's batches for an epoch."""
    return f"share-{epoch}-{rank}"


def has_plain_indices(share: list[Batch]) -> bool:
    """Return whether the sampler yields integer indices, which identify the same samples in another process."""
    return bool(share) and all(hasattr(index, "__index__") for index in _elements(share[:1]))


def _batch_size(batch: Batch) -> int:
    return len(_indices([batch]))


def _split_batches(batches: list[Batch], split: int) -> list[Batch]:
    pieces = (torch.tensor(_indices([batch]), device="cpu").tensor_split(split) for batch in batches)
    return [piece.tolist() for parts in pieces for piece in parts if len(piece)]


def _elements(share: list[Batch]) -> Iterable[Any]:
    return itertools.chain.from_iterable(batch if isinstance(batch, Iterable) else [batch] for batch in share)


def _indices(share: list[Batch]) -> list[int]:
    return list(map(int, _elements(share)))
