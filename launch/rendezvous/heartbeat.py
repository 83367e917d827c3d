"""Startup heartbeats, so that hosts wait indefinitely for slow data preparation but time out on a dead host."""

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator
from typing import Any

from torch.distributed import DistError

from gosgd.gossip.communication.store.rendezvous import RENDEZVOUS_TIMEOUT_S, Hosts
from gosgd.launch.errors import print_message

_HEARTBEAT_INTERVAL_S = 5.0
_POLL_INTERVAL_S = 0.05
_WAIT_NOTICE_DELAY_S = 60.0


@contextlib.contextmanager
def heartbeat(hosts: Hosts | None, rank: int) -> Iterator[None]:
    """Publish heartbeats for this rank while the context is active. Does nothing in a single-host job."""
    stop_event = threading.Event()

    def send_heartbeats() -> None:
        counter = itertools.count()
        with contextlib.suppress(DistError):  # if the store is unreachable, the main thread raises the error
            while hosts is not None and not stop_event.wait(_HEARTBEAT_INTERVAL_S):
                hosts.put(f"heartbeat/{rank}", next(counter))

    thread = threading.Thread(target=send_heartbeats, name="heartbeat", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop_event.set()
        thread.join()


def wait_for_record(hosts: Hosts, name: str, writer: int) -> Any:
    """Return the rendezvous store's value for `name`, waiting for it as long as rank `writer` sends heartbeats.

    Raises:
        TimeoutError: no heartbeat arrived for `RENDEZVOUS_TIMEOUT_S`, or the store is unreachable.
    """
    start_time = last_beat_time = time.monotonic()
    heartbeat_key, last_beat, notice_printed = f"heartbeat/{writer}", None, False
    # Poll, because a blocking wait would hold the store connection that this rank's heartbeat thread also uses.
    with contextlib.suppress(DistError):  # if the store is unreachable, `hosts.get` after the loop raises the error
        while not hosts.has(name):
            now = time.monotonic()
            if hosts.has(heartbeat_key) and (beat_count := hosts.get(heartbeat_key, RENDEZVOUS_TIMEOUT_S)) != last_beat:
                last_beat, last_beat_time = beat_count, now
            if now - last_beat_time > RENDEZVOUS_TIMEOUT_S:
                raise TimeoutError(f"worker {writer}'s host has not answered within {RENDEZVOUS_TIMEOUT_S:.0f} s")
            if now - start_time > _WAIT_NOTICE_DELAY_S and not notice_printed:
                notice_printed = True
                print_message(f"waiting for worker {writer}'s host, which is preparing the data and the model")
            time.sleep(_POLL_INTERVAL_S)
    return hosts.get(name, RENDEZVOUS_TIMEOUT_S)
