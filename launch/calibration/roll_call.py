"""Names the workers of a calibration that have not started, or have stopped answering.

A job waits half an hour for a missing node, and cannot tell which peer has broken a collective.
"""

import contextlib
import itertools
import os
import socket
import threading
import time
from collections.abc import Callable
from functools import partial

from torch.distributed import DistError, PrefixStore

from gosgd.gossip.communication.store.time_limit import call_with_timeout
from gosgd.gossip.runtime.job import locate_store, open_store
from gosgd.trainers.data.summary_line import join_with_and
from gosgd.utils.errors import UserError, one_line

_POLL_S = 0.5
_SILENT_S = 3.0
"""After a collective has failed, a worker that has been silent for this long is taken for the cause."""
_MAX_NAMED = 8


class RollCall:
    """Each worker regularly writes a sign of life to the job's store, and reads those of the others.

    Raises:
        UserError: a worker has not started within `timeout_s`.
    """

    def __init__(self, rank: int, workers: int, timeout_s: float) -> None:
        self._rank, self._workers, self._timeout_s = rank, workers, timeout_s
        self._address = locate_store(workers)
        self._beats = itertools.count()
        self._signs: dict[int, tuple[bytes, float]] = {}  # the last one of each rank, and when it was first read
        self._stopped = threading.Event()
        deadline = time.monotonic() + timeout_s
        try:
            store = call_with_timeout(timeout_s, partial(open_store, rank, workers, waits=False), TimeoutError())
        except (DistError, OSError) as error:
            reason = one_line(str(error)) or f"no answer within {timeout_s:g} s"
            raise UserError(
                f"got no store at {self._address} ({reason}), expected the first node there; start it, or check"
                " MASTER_ADDR and MASTER_PORT"
            ) from None
        self._store = PrefixStore(f"gosgd/calibrate/{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}", store)
        while self._poll() and len(self._signs) < workers and time.monotonic() < deadline:
            time.sleep(_POLL_S / 5)
        if missing := [str(other) for other in range(workers) if other not in self._signs]:
            raise UserError(
                f"got {workers - len(missing)} of {workers} workers at {self._address}, and {_workers(missing)}"
                " missing; start the command on every node, or raise --timeout"
            )

    def _poll(self) -> bool:
        """Exchange signs of life, and return whether the store has answered."""
        with contextlib.suppress(DistError, TimeoutError):
            call_with_timeout(self._timeout_s, self._exchange_signs, TimeoutError())
            return True
        return False

    def _exchange_signs(self) -> None:
        self._store.set(str(self._rank), f"{next(self._beats)} {socket.gethostname()}")
        ranks = [rank for rank in range(self._workers) if rank in self._signs or self._store.check([str(rank)])]
        for rank, sign in zip(ranks, self._store.multi_get(list(map(str, ranks))), strict=True):
            if rank not in self._signs or self._signs[rank][0] != sign:
                self._signs[rank] = sign, time.monotonic()

    def _describe_silence(self, seconds: float) -> str | None:
        now = time.monotonic()
        silent = {rank: sign for rank, (sign, heard_at) in self._signs.items() if now - heard_at > seconds}
        if self._rank in silent:
            return f"the first node no longer answers at {self._address}, so nothing was written"
        hosts = {rank: one_line(sign.decode(errors="replace").partition(" ")[2]) for rank, sign in silent.items()}
        names = [f"{rank} on {host}" for rank, host in sorted(hosts.items())]
        return f"{_workers(names)} no longer answering, so nothing was written" if names else None

    def watch(self, on_loss: Callable[[str], None]) -> None:
        """Keep polling in a thread, which calls `on_loss` with a message if a worker is silent for the timeout."""

        def poll() -> None:
            while not self._stopped.wait(_POLL_S):
                is_connected = self._poll()
                message = self._describe_silence(self._timeout_s if is_connected else _SILENT_S)
                if message and not self._stopped.is_set():
                    on_loss(message)

        threading.Thread(target=poll, name="gosgd-roll-call", daemon=True).start()

    def explain_failure(self) -> str | None:
        """Return which workers have gone, if any, after an error that their loss may have caused."""
        time.sleep(_SILENT_S + 2 * _POLL_S)
        return self._describe_silence(_SILENT_S)

    def close(self) -> None:
        self._stopped.set()


def _workers(names: list[str]) -> str:
    if len(names) > _MAX_NAMED:
        names = [*names[:_MAX_NAMED], f"{len(names) - _MAX_NAMED} more"]
    return f"worker {names[0]} is" if len(names) == 1 else f"workers {join_with_and(names)} are"
