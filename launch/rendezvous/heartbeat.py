"""Lets hosts wait for one that downloads or lists its data, however long that takes, but not for one that has died."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator
from typing import Any

from torch.distributed import DistError

from gosgd.gossip.communication.store.rendezvous import PATIENCE_S, Hosts
from gosgd.launch.errors import print_message

_BEAT_S = 5.0
_POLL_S = 0.05
_NOTICE_S = 60.0


@contextlib.contextmanager
def heartbeat(hosts: Hosts | None, rank: int) -> Iterator[None]:
    """Show the other hosts, if there are any, that this rank is alive during the block."""
    done = threading.Event()

    def beat() -> None:
        counter = itertools.count()
        with contextlib.suppress(DistError):  # the main thread reports a lost store
            while hosts is not None and not done.wait(_BEAT_S):
                hosts.put(f"heartbeat/{rank}", next(counter))

    thread = threading.Thread(target=beat, name="heartbeat", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def get_while_alive(hosts: Hosts, name: str, writer: int) -> Any:
    """Wait for a record for as long as the rank that will write it has a heartbeat.

    Raises:
        TimeoutError: that rank has been silent for `PATIENCE_S`, or the store is lost.
    """
    start_time = heard_at = time.monotonic()
    key, last_beat, has_explained = f"heartbeat/{writer}", None, False
    # A blocking wait would lock the connection to the store, which this rank's own heartbeat needs.
    with contextlib.suppress(DistError):  # `get` explains a lost store
        while not hosts.has(name):
            now = time.monotonic()
            if hosts.has(key) and (beat := hosts.get(key, PATIENCE_S)) != last_beat:
                last_beat, heard_at = beat, now
            if now - heard_at > PATIENCE_S:
                raise TimeoutError(f"worker {writer}'s host has not answered within {PATIENCE_S:.0f} s")
            if now - start_time > _NOTICE_S and not has_explained:
                has_explained = True
                print_message(f"waiting for worker {writer}'s host, which is preparing the data and the model")
            time.sleep(_POLL_S)
    return hosts.get(name, PATIENCE_S)
