"""Adapters with the signatures of earlier releases, which only the old names in gosgd/_compat.py refer to."""

from __future__ import annotations

from typing import Any

from gosgd.gossip.runtime.traits.base import MethodTraits, Participant, RejoiningTraits
from gosgd.gossip.runtime.traits.lockstep import CollectiveParticipant, LockstepTraits
from gosgd.gossip.runtime.traits.peers import GossipTraits
from gosgd.gossip.runtime.traits.with_server import ParameterServerTraits


class ServerSupervision(ParameterServerTraits):
    """`ParameterServerTraits`, with its option as an argument."""

    def __init__(self, method: str, restarts_server: bool = True) -> None:
        super().__init__(method)
        self.restarts_server = restarts_server


class Coordination(MethodTraits):
    """`MethodTraits`, built for one worker."""

    def __init__(self, exchange: Participant) -> None:
        super().__init__()
        self._bind(exchange)


class RejoiningCoordination(Coordination, RejoiningTraits):
    """`RejoiningTraits`, built for one worker."""


class GossipCoordination(RejoiningCoordination, GossipTraits):
    """`GossipTraits`, built for one worker."""


class CollectiveCoordination(Coordination, LockstepTraits):
    """`LockstepTraits`, built for one worker."""

    def __init__(self, exchange: CollectiveParticipant, equal_weights: bool = False) -> None:
        super().__init__(exchange)
        self._equal_weights = equal_weights


def gather_at_step(exchange: Any, value: Any) -> Any:
    return exchange.gather_at_step(value)
