"""Functions that choose the receiver of a gossip message, one per topology.

Their arguments are the ranks that can receive a message now, in ascending order and without the worker's own; the
worker's rank; the number of its earlier pushes; and its random number generator. They return one of the ranks, or None
if there are none. `adaptive` peers also choose the time (see adaptive_peers.py).
"""

from __future__ import annotations

import random
from bisect import bisect
from collections.abc import Callable, Sequence
from typing import Any

from gosgd.configs.user_components import check_call, import_callable
from gosgd.utils.errors import UserError, suggestion

Chooser = Callable[[Sequence[int], int, int, random.Random], "int | None"]
UNIFORM = "uniform"
ADAPTIVE = "adaptive"
HIERARCHICAL = "hierarchical"


def uniform(ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
    """A random worker, each with the same probability (thesis alg. 3)."""
    return ranks[int(generator.random() * len(ranks))] if ranks else None


def ring(ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
    """The next worker in cyclic order."""
    return ranks[bisect(ranks, rank) % len(ranks)] if ranks else None


def exponential(ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
    """The worker at cyclic distance 1, 2, 4, ... in turn: log2(M) messages reach across the whole ring."""
    if not ranks:
        return None
    distance = 1 << sent % len(ranks).bit_length()
    return ranks[(bisect(ranks, rank) + distance - 1) % len(ranks)]


class Hierarchical:
    """A random worker: on another host with probability `leave`, else on this one, where a message is only a copy.

    Args:
        leave: probability of a message to another host, if there are workers on both.
        local: whether a rank is on this host.
    """

    def __init__(self, leave: float, local: Callable[[int], bool]) -> None:
        self._leave, self._is_local = leave, local

    def __call__(self, ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
        local = [other for other in ranks if self._is_local(other)]
        remote = [other for other in ranks if other not in local]
        leaves = bool(remote) and (not local or generator.random() < self._leave)
        return uniform(remote if leaves else local, rank, sent, generator)


CHOOSERS: dict[str, Chooser] = {UNIFORM: uniform, "ring": ring, "exponential": exponential}


def check_peers(peers: str | Chooser) -> str | Chooser:
    """Validate the option `peers`: one of the names, `package.module:function`, or a function.

    Raises:
        UserError: it is something else.
    """
    names = [*CHOOSERS, HIERARCHICAL, ADAPTIVE]
    if not callable(peers) and peers not in names and ":" not in peers:
        raise UserError(
            f"got {peers!r}, expected one of {', '.join(names)} or package.module:function{suggestion(peers, names)}"
        )
    return peers


def chooser(peers: str | Chooser, leave_host: float = 0.0, local: Callable[[int], bool] = lambda rank: True) -> Chooser:
    """The function for the option `peers`.

    Args:
        leave_host: option of `hierarchical`.
        local: whether a rank is on this host; in a simulation all are.

    Raises:
        UserError: the user's function cannot be imported, or does not take the arguments above.
    """
    if isinstance(peers, str) and peers in CHOOSERS:
        return CHOOSERS[peers]
    if peers == HIERARCHICAL:
        return Hierarchical(leave_host, local)
    function: Any = peers if callable(peers) else import_callable("peers", peers, "a function")
    check_call("peers", str(peers), function, (1, 2), 0, 0, random.Random(0))
    return _checked(function, peers if isinstance(peers, str) else getattr(peers, "__name__", repr(peers)))


def _checked(function: Chooser, name: str) -> Chooser:
    def choose(ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
        found = function(ranks, rank, sent, generator)
        if found is not None and found not in ranks:
            raise UserError(
                f"return value of the peers function {name}: got {found!r}, expected None or one of the given ranks"
                f" {[*ranks]}"
            )
        return found

    return choose
