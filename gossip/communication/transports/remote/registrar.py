"""Exchange of member addresses through the store of a job."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from datetime import timedelta

from torch._C._distributed_c10d import Store
from torch.distributed import DistError

from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.remote.state_updates import MemberAddress

_log = logging.getLogger("gosgd")
_FIRST_PAUSE_S, _LONGEST_PAUSE_S, _IDLE_PAUSE_S = 0.05, 1.0, 5.0
_RECORD_S = 10.0


class Registrar(threading.Thread):
    """Publishes a member's address, and looks for those of the others until it has found one for every rank.

    Two members know each other as soon as one of them has found the other. Members that know each other no longer need
    the store. In an elastic job the search never ends, because two ranks may get new members at the same time.

    Args:
        add_member: called with every address found.

    Attributes:
        ended: ends the thread when it is set.
    """

    def __init__(
        self, hosts: Hosts, capacity: int, address: MemberAddress, add_member: Callable[[MemberAddress], None]
    ) -> None:
        super().__init__(name="gosgd-registrar", daemon=True)
        self._hosts, self._address, self._add_member = hosts, address, add_member
        self._missing = set(range(capacity)) - {address.member.rank}
        self._found: dict[int, int] = {}
        self.ended = threading.Event()

    def run(self) -> None:
        """Look for addresses until `ended` is set or the store is lost."""
        hosts = Hosts(clone_store(self._hosts.store), self._hosts.key, self._hosts.prefix, (), ())
        rank = self._address.member.rank
        pause = _FIRST_PAUSE_S
        try:
            hosts.put(f"member/{rank}", self._address.to_record())
            while not self.ended.wait(pause):
                for other in sorted(self._missing):
                    self._look(hosts, other)
                pause = min(1.2 * pause, _LONGEST_PAUSE_S) if self._missing else _IDLE_PAUSE_S
                hosts.has("directory")  # raises if the store is lost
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

    def _look(self, hosts: Hosts, rank: int) -> None:
        """Introduce the newest member on a rank, if it has published its address."""
        lives = hosts.generation_count(rank)
        if lives <= self._found.get(rank, 0) or not hosts.has(f"member/{rank}"):
            return
        try:
            address = MemberAddress.from_record(hosts.get(f"member/{rank}", _RECORD_S))
        except (TimeoutError, ValueError) as error:  # one unreadable record must not hide the others
            _log.warning(
                "worker %d: cannot connect to worker %d, because its published address is unreadable: %s",
                self._address.member.rank,
                rank,
                error,
            )
        else:
            if address.member.generation < lives - 1:  # the newest member is still starting
                return
            self._add_member(address)
        self._found[rank] = lives
        if not self._hosts.elastic:
            self._missing.discard(rank)


def clone_store(store: Store) -> Store:
    """A separate connection, so that a late answer does not delay other users of the store."""
    try:
        copy: Store = store.clone()  # type: ignore[attr-defined, unused-ignore]
    except (AttributeError, NotImplementedError, RuntimeError):
        return store
    copy.set_timeout(timedelta(seconds=30))
    return copy
