"""Ends a job in which only some processes have called a collective, and which would otherwise hang.

Processes that run the same program pass through the same values of (iteration, collectives issued). If each of two is
ahead in one of these, they have diverged. So a slow link or a long step is never mistaken for a deadlock.
"""

import contextlib
import itertools
import json
import threading
from collections.abc import Callable, Iterator
from typing import Any, cast

import torch.distributed as dist
from torch.distributed import PrefixStore

from gosgd.utils.errors import UserError
from gosgd.utils.safeguard import Safeguard

_POLL_S = 1.0


def _counter(group: Any, safeguard: Safeguard) -> Callable[[], int]:
    """Return a function that counts the collectives that this process has issued on a group from now on."""
    with safeguard:
        backends = {group._get_backend(device) for device in group._device_types}
        initial = sum(backend._get_sequence_number_for_group() for backend in backends)
        return lambda: sum(backend._get_sequence_number_for_group() for backend in backends) - initial
    return lambda: 0


def _is_ahead(first: list[int], second: list[int]) -> bool:
    """Return whether `first` has issued more than `second` did. Each is [iteration, count at its start, count now]."""
    if first[0] == second[0]:
        return first[1] > second[1]
    return first[0] < second[0] and first[2] > second[1]


def find_mismatch(first: dict[str, list[int]], second: dict[str, list[int]]) -> str | None:
    """Return the kind of call that only one of two processes has made, given their positions for each kind."""
    for name in second:
        if _is_ahead(first[name], second[name]) or _is_ahead(second[name], first[name]):
            return name
    leads = [first[name][2] - second[name][2] for name in second]
    return " or ".join(second) if min(leads) < 0 < max(leads) else None


class CollectiveWatch:
    """Watches the default group and `worker.group`, which only the user's code uses, and DDP's group.

    Args:
        abort: ends the process from another thread.
    """

    def __init__(
        self,
        gradient_group: dist.ProcessGroup | None,
        worker_group: dist.ProcessGroup | None,
        abort: Callable[[UserError], None],
    ) -> None:
        groups = {
            "a collective of torch.distributed": dist.group.WORLD,
            "a collective of worker.group": worker_group,
            "a backward pass with DDP": gradient_group,
        }
        safeguard = Safeguard.with_warning("the check for mismatched collectives")
        self._counters = {name: _counter(group, safeguard) for name, group in groups.items() if group is not None}
        self._ranks = {name: dist.get_process_group_ranks(group) for name, group in groups.items() if group is not None}
        self.count_own_collectives = next(iter(self._counters.values()))
        self._count_before_evaluation: int | None = None
        self._rank, self._size, self._abort = dist.get_rank(), dist.get_world_size(), abort
        self._store = PrefixStore("loop", cast(dist.ProcessGroup, dist.group.WORLD).get_group_store())
        self._iteration = 0, dict.fromkeys(self._counters, 0)
        self.stopped = threading.Event()
        threading.Thread(target=self._watch, name="gosgd-collectives", daemon=True).start()

    def end_iteration(self) -> None:
        self._iteration = self._iteration[0] + 1, {name: count() for name, count in self._counters.items()}

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        self._count_before_evaluation = self._count_all()
        yield
        self._check_evaluation(self._count_before_evaluation)  # a collective may return at once, as on NCCL
        self._count_before_evaluation = None

    def _count_all(self) -> int:
        return sum(count() for count in self._counters.values())

    def _check_evaluation(self, count_before: int | None) -> None:
        if count_before not in (None, self._count_all()):
            self._abort(
                UserError("evaluate: got a collective, expected none, because only one worker calls it; remove it")
            )

    def _position(self) -> dict[str, list[int]]:
        iteration, counts = self._iteration
        return {name: [iteration, counts[name], count()] for name, count in self._counters.items()}

    def _watch(self) -> None:
        published = None
        for offset in itertools.cycle(range(1, self._size)):
            position, count_before_evaluation = self._position(), self._count_before_evaluation
            if self.stopped.wait(_POLL_S):
                return
            if position != self._position():
                continue
            self._check_evaluation(count_before_evaluation)
            with contextlib.suppress(RuntimeError):  # the store's host has exited
                if position != published:
                    self._store.set(str(self._rank), json.dumps(published := position))
                self._compare(position, (self._rank + offset) % self._size)

    def _compare(self, position: dict[str, list[int]], peer: int) -> None:
        if not self._store.check([str(peer)]):
            return
        theirs = json.loads(self._store.get(str(peer)))
        if call := find_mismatch(position, {name: theirs[name] for name in theirs if peer in self._ranks[name]}):
            self._abort(
                UserError(
                    f"got {call} on only one of the processes {min(self._rank, peer)} and {max(self._rank, peer)},"
                    " expected the same calls on all workers in each step; remove the condition, `continue` or `break`"
                    " that skips it"
                )
            )
