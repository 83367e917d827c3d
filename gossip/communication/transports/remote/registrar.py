"""Peer discovery: workers exchange their addresses through the rendezvous store."""

import logging
import os
import threading
from collections.abc import Callable
from datetime import timedelta

from torch.distributed import DistError, Store

from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.remote.state_updates import WorkerAddress

_log = logging.getLogger("gosgd")
_INITIAL_POLL_S, _MAX_POLL_S, _IDLE_POLL_S = 0.05, 1.0, 5.0
_RECORD_TIMEOUT_S = 10.0


class PeerDiscoveryThread(threading.Thread):
    """Publishes this worker's address, and polls the store until it has found an address for every other rank.

    Two workers connect as soon as either finds the other, and then no longer need the store. In an elastic job polling
    never stops, because two ranks may be reassigned at the same time. `add_member` is called with each new address.
    """

    def __init__(
        self, hosts: Hosts, capacity: int, address: WorkerAddress, add_member: Callable[[WorkerAddress], None]
    ) -> None:
        super().__init__(name="gosgd-registrar", daemon=True)
        self._hosts, self._address, self._add_member = hosts, address, add_member
        self._missing = set(range(capacity)) - {address.member.rank}
        self._known_generations: dict[int, int] = {}
        self.ended = threading.Event()  # set this event to stop the thread

    def run(self) -> None:
        """Poll for addresses until the thread is stopped or the store becomes unreachable."""
        hosts = Hosts(clone_store(self._hosts.store), self._hosts.key, self._hosts.prefix, (), ())
        rank = self._address.member.rank
        interval_s = _INITIAL_POLL_S
        try:
            hosts.put(f"member/{rank}", self._address.to_record())
            while not self.ended.wait(interval_s):
                for peer_rank in sorted(self._missing):
                    self._discover_peer(hosts, peer_rank)
                interval_s = min(1.2 * interval_s, _MAX_POLL_S) if self._missing else _IDLE_POLL_S
                hosts.has("directory")  # connectivity check: raises if the store is unreachable
        except (DistError, RuntimeError) as error:
            if not self.ended.is_set():
                _log.warning(
                    "worker %d: the rendezvous store at %s:%s is lost; training continues, but no new workers can join"
                    " (%s)",
                    rank,
                    os.environ.get("MASTER_ADDR"),
                    os.environ.get("MASTER_PORT"),
                    " ".join(str(error).split())[:120],
                )

    def _discover_peer(self, hosts: Hosts, rank: int) -> None:
        """Add a rank's latest process as a peer, if that process has published its address."""
        generation_count = hosts.generation_count(rank)
        if generation_count <= self._known_generations.get(rank, 0) or not hosts.has(f"member/{rank}"):
            return
        try:
            address = WorkerAddress.from_record(hosts.get(f"member/{rank}", _RECORD_TIMEOUT_S))
        except (TimeoutError, ValueError) as error:  # a bad record must not stop the discovery of other peers
            _log.warning(
                "worker %d: cannot connect to worker %d, because its published address is unreadable: %s",
                self._address.member.rank,
                rank,
                error,
            )
        else:
            if address.member.generation < generation_count - 1:
                return  # the restarted worker has not published its new address yet
            self._add_member(address)
        self._known_generations[rank] = generation_count
        if not self._hosts.elastic:
            self._missing.discard(rank)


def clone_store(store: Store) -> Store:
    """Open a separate store connection if possible, so that a slow response does not block other threads."""
    try:
        cloned_store: Store = store.clone()  # type: ignore[attr-defined, unused-ignore]
    except AttributeError, NotImplementedError, RuntimeError:
        return store
    cloned_store.set_timeout(timedelta(seconds=30))
    return cloned_store
