"""Adapters with the signatures of earlier releases, which only the old names in gosgd/_compat.py refer to."""

from __future__ import annotations

from typing import Any

from gosgd.gossip.runtime.kinds.base import Kind, Participant, Rejoining
from gosgd.gossip.runtime.kinds.lockstep import CollectiveParticipant, Lockstep
from gosgd.gossip.runtime.kinds.peers import Pushing
from gosgd.gossip.runtime.kinds.with_server import WithServer


class ServerSupervision(WithServer):
    """`WithServer`, with its option as an argument."""

    def __init__(self, method: str, restarts_server: bool = True) -> None:
        super().__init__(method)
        self.restarts_server = restarts_server


class Coordination(Kind):
    """`Kind`, built for one worker."""

    def __init__(self, exchange: Participant) -> None:
        super().__init__()
        self._bind(exchange)


class RejoiningCoordination(Coordination, Rejoining):
    """`Rejoining`, built for one worker."""


class GossipCoordination(RejoiningCoordination, Pushing):
    """`Pushing`, built for one worker."""


class CollectiveCoordination(Coordination, Lockstep):
    """`Lockstep`, built for one worker."""

    def __init__(self, exchange: CollectiveParticipant, equal_weights: bool = False) -> None:
        super().__init__(exchange)
        self._equal_weights = equal_weights


def gather_at_step(exchange: Any, value: Any) -> Any:
    return exchange.gather_at_step(value)
