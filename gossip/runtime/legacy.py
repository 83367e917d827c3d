"""Backward-compatibility adapters for old constructor signatures, reachable only through gosgd/_compat.py."""

from __future__ import annotations

from typing import Any

from gosgd.gossip.runtime.traits.base import MethodTraits, Participant, RejoiningTraits
from gosgd.gossip.runtime.traits.lockstep import CollectiveParticipant, LockstepTraits
from gosgd.gossip.runtime.traits.peers import GossipTraits
from gosgd.gossip.runtime.traits.with_server import ParameterServerTraits


class ServerSupervision(ParameterServerTraits):
    """Legacy form of `ParameterServerTraits` that takes `restarts_server` as a constructor argument."""

    def __init__(self, method: str, restarts_server: bool = True) -> None:
        super().__init__(method)
        self.restarts_server = restarts_server


class Coordination(MethodTraits):
    """Backward-compatible `MethodTraits` that takes the worker's `Exchange` as a constructor argument."""

    def __init__(self, exchange: Participant) -> None:
        super().__init__()
        self._bind(exchange)


class RejoiningCoordination(Coordination, RejoiningTraits):
    """Backward-compatible `RejoiningTraits` that takes the worker's `Exchange` as a constructor argument."""


class GossipCoordination(RejoiningCoordination, GossipTraits):
    """Backward-compatible `GossipTraits` that takes the worker's `Exchange` as a constructor argument."""


class CollectiveCoordination(Coordination, LockstepTraits):
    """Backward-compatible `LockstepTraits` that takes the worker's `Exchange` as a constructor argument."""

    def __init__(self, exchange: CollectiveParticipant, equal_weights: bool = False) -> None:
        super().__init__(exchange)
        self._equal_weights = equal_weights


def download_timeout_s(nbytes: int) -> float:
    return 60.0 + nbytes / 1e5


def gather_at_step(exchange: Any, value: Any) -> Any:
    return exchange.gather_at_step(value)
