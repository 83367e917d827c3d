"""Agreement on a common last step when the workers of a collective method have to stop, or to save a checkpoint.

A worker that receives a stop signal sets a key in the shared store. On every worker, a background thread polls this key
and then publishes the worker's current step. All workers continue up to the highest published step and stop there, so
that none hangs in a collective. The training thread does not access the store until a stop is requested.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from datetime import timedelta

from torch.distributed import FileStore, Store

from gosgd.utils.usable_processors import oversubscription_factor

_POLL_S = 0.1


class StopBarrier:
    """Barrier at which the workers stop after the same step.

    Args:
        store: shared by all workers. It must be new after each job restart.
        patience_s: seconds to wait for all workers to report their current step. Only a dead or hung worker exceeds it.
        prefix: of the keys, if the store serves several barriers.

    Attributes:
        requested: whether any worker has received a stop signal.
    """

    def __init__(self, store: Store, rank: int, workers: int, patience_s: float, prefix: str = "") -> None:
        self._store = store
        self._prefix = prefix
        self._rank = rank
        self._workers = workers
        self._timeout_s = patience_s
        self._poll_s = _POLL_S
        self._lock = threading.Lock()
        self._current_step = 0
        self._final_step = -1
        self.requested = False
        self._closed = threading.Event()
        if isinstance(store, FileStore):  # by default, FileStore retries for 300 s if its file was deleted
            store.set_timeout(timedelta(seconds=patience_s / 4))
            self._poll_s = min(
                _POLL_S * oversubscription_factor(workers), patience_s / 4
            )  # a FileStore implies one host, so poll less often if the workers outnumber its CPUs
        threading.Thread(target=self._watch, name="gosgd-stop", daemon=True).start()

    def request(self) -> None:
        """Ask all workers to stop."""
        if not self.requested:
            try:
                self._store.set(f"{self._prefix}requested", "")
                self._publish_step()
            except RuntimeError:  # the store is unreachable, so each signalled worker stops independently
                self.requested = True
                self._final_step = self._current_step

    def begin(self, step: int, gives_up: Callable[[], bool] = lambda: False) -> bool:
        """Record that this worker is starting `step`. Return False if the workers have agreed to stop before that step.

        Raises:
            TimeoutError: another worker has not published its step in time, or before `gives_up` returned True.
        """
        with self._lock:
            if not self.requested:
                self._current_step = step
                return True
        if self._final_step < 0:
            self._final_step = self._read_highest_step(gives_up)
        return step <= self._final_step

    def _read_highest_step(self, gives_up: Callable[[], bool]) -> int:
        keys = [f"{self._prefix}begun/{rank}" for rank in range(self._workers)]
        deadline = time.monotonic() + self._timeout_s
        with contextlib.suppress(RuntimeError):
            # Poll, because `Store.wait` would block the thread of another barrier that uses the same connection.
            while time.monotonic() < deadline and not gives_up():
                if self._store.check(keys):
                    return max(map(int, self._store.multi_get(keys)))
                time.sleep(self._poll_s / 10)
        raise TimeoutError(
            "a graceful shutdown was requested, but the other workers did not publish their current step within"
            f" {self._timeout_s:g} s, so the workers may stop at different steps"
        )

    def close(self) -> None:
        """Stop the polling thread."""
        self._closed.set()

    def _watch(self) -> None:
        try:
            while not self._closed.wait(self._poll_s):
                if self._store.check([f"{self._prefix}requested"]):
                    self._publish_step()
                    return
        except RuntimeError:  # the process that serves the store has ended
            return

    def _publish_step(self) -> None:
        with self._lock:
            if not self.requested:
                self.requested = True
                self._store.set(f"{self._prefix}begun/{self._rank}", str(self._current_step))
