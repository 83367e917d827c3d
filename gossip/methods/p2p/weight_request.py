"""Fetches a peer's weights for a worker that has restarted, joined late or diverged."""

import math
import time

import torch

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.channels import Channel, Channels
from gosgd.gossip.communication.queue.first_weights import WEIGHT_REQUEST_TIMEOUT_S
from gosgd.gossip.methods.p2p import records


class WeightRequest:
    """Asks one peer, preferably on this host, and another if the first fails or stays silent."""

    def __init__(self, channels: Channels) -> None:
        self._channels = channels
        self._asked: set[Channel] = set()
        self._received_bytes = channels.received_bytes
        self._last_progress_time = -math.inf

    def ask_if_due(self) -> None:
        channels, transport, now = self._channels, self._channels.transport, time.monotonic()
        if channels.received_bytes != self._received_bytes:
            self._received_bytes, self._last_progress_time = channels.received_bytes, now
        active_peers = {peer for peer in channels.reachable() if peer.state() == State.ACTIVE}
        # Wait longer each time, since additional copies would compete for a link that may just be slow.
        timeout_s = WEIGHT_REQUEST_TIMEOUT_S * (2 ** len(self._asked & active_peers) - 1)
        if now - self._last_progress_time >= timeout_s and (candidates := active_peers - self._asked):
            peer = min(candidates, key=lambda peer: (not transport.same_host(transport.me, peer.member), peer.member))
            channels.send_snapshot(peer, records.encode(records.Kind.WEIGHT_REQUEST, {}, torch.device("cpu")))
            self._asked.add(peer)
            self._last_progress_time = now
