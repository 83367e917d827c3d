"""Functions that choose the receiver of a gossip message, one per topology.

Each function takes the sorted ranks of the available peers, the sender's rank, the sender's push count and an RNG. It
returns one of the ranks, or None if there are none. The `adaptive` topology is separate; see adaptive_peers.py.
"""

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
    """Choose a peer uniformly at random (thesis alg. 3)."""
    return ranks[int(generator.random() * len(ranks))] if ranks else None


def ring(ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
    """Choose the next available rank in the ring."""
    return ranks[bisect(ranks, rank) % len(ranks)] if ranks else None


def exponential(ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
    """Cycle through the peers at ring distance 1, 2, 4, ..., so that log2(M) messages span the whole ring."""
    if not ranks:
        return None
    distance = 1 << sent % len(ranks).bit_length()
    return ranks[(bisect(ranks, rank) + distance - 1) % len(ranks)]


class Hierarchical:
    """Chooses a random peer: on another host with probability `leave`, and otherwise on this host, which is cheaper."""

    def __init__(self, leave: float, local: Callable[[int], bool]) -> None:
        self._leave, self._is_local = leave, local

    def __call__(self, ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
        local_ranks = [other for other in ranks if self._is_local(other)]
        remote_ranks = [other for other in ranks if other not in local_ranks]
        use_remote = bool(remote_ranks) and (not local_ranks or generator.random() < self._leave)
        return uniform(remote_ranks if use_remote else local_ranks, rank, sent, generator)


CHOOSERS: dict[str, Chooser] = {UNIFORM: uniform, "ring": ring, "exponential": exponential}


def check_peers(peers: str | Chooser) -> str | Chooser:
    """Check that the `peers` option is a topology name, a `package.module:function` path or a callable."""
    names = [*CHOOSERS, HIERARCHICAL, ADAPTIVE]
    if not callable(peers) and peers not in names and ":" not in peers:
        raise UserError(
            f"got {peers!r}, expected one of {', '.join(names)} or package.module:function{suggestion(peers, names)}"
        )
    return peers


def chooser(peers: str | Chooser, leave_host: float = 0.0, local: Callable[[int], bool] = lambda rank: True) -> Chooser:
    """Return the peer selection function for the `peers` option.

    Args:
        leave_host: probability that the `hierarchical` topology chooses a peer on another host.
        local: returns whether a rank is on this host. The default, for simulations, treats all ranks as local.

    Raises:
        UserError: a custom function cannot be imported or has the wrong signature.
    """
    if isinstance(peers, str) and peers in CHOOSERS:
        return CHOOSERS[peers]
    if peers == HIERARCHICAL:
        return Hierarchical(leave_host, local)
    function: Any = peers if callable(peers) else import_callable("peers", peers, "a function")
    check_call("peers", str(peers), function, (1, 2), 0, 0, random.Random(0))
    return _with_result_check(function, peers if isinstance(peers, str) else getattr(peers, "__name__", repr(peers)))


def _with_result_check(function: Chooser, name: str) -> Chooser:
    def choose(ranks: Sequence[int], rank: int, sent: int, generator: random.Random) -> int | None:
        choice = function(ranks, rank, sent, generator)
        if choice is not None and choice not in ranks:
            raise UserError(
                f"return value of the peers function {name}: got {choice!r}, expected None or one of the given ranks"
                f" {[*ranks]}"
            )
        return choice

    return choose
