"""Lets workers wait for an evaluation of any duration, for as long as the evaluating worker sends heartbeats."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

from torch.distributed import DistError, Store

_MAX_POLL_S = 0.5


@contextlib.contextmanager
def heartbeats(beat: Callable[[], object], interval_s: float) -> Iterator[None]:
    """Call `beat` from a thread while the context is active."""
    has_ended = threading.Event()

    def repeat() -> None:
        with contextlib.suppress(DistError):  # the store's host has failed, which the next collective reports
            while not has_ended.wait(interval_s):
                beat()

    threading.Thread(target=repeat, name="gosgd-evaluating", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


class EvaluationBarrier:
    """A barrier in a store. A collective would time out, and NCCL's watchdog would then abort the process."""

    def __init__(self, store: Store, processes: int, timeout_s: float) -> None:
        self._store, self._processes, self._timeout_s = store, processes, timeout_s
        self._expected_arrivals = 0

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Leave the context once all processes have left it. Raise `RuntimeError` if the missing ones are silent."""
        self._expected_arrivals += self._processes
        try:
            with heartbeats(lambda: self._store.add("beats", 1), self._timeout_s / 5):
                yield
        finally:  # after an error too, since the others' next collective notices an exit sooner
            with contextlib.suppress(DistError):
                self._store.add("arrivals", 1)
        with contextlib.suppress(DistError):
            self._wait()

    def _wait(self) -> None:
        beats = self._store.add("beats", 0)
        start_time = beat_time = time.monotonic()
        while int(self._store.get("arrivals")) < self._expected_arrivals:
            now = time.monotonic()
            if (new_beats := int(self._store.get("beats"))) > beats:
                beats, beat_time = new_beats, now
            elif now - beat_time > self._timeout_s:
                raise RuntimeError(
                    "a worker has failed or is unresponsive: it has sent no heartbeat during an evaluation for"
                    f" exchange.timeout_s = {self._timeout_s:g} s"
                )
            time.sleep(min(_MAX_POLL_S, 0.001 + (now - start_time) / 50))
