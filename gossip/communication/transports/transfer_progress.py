"""Observes long network transfers, to show their progress and to tell a slow link from a hang."""

import contextlib
import ctypes
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.base import Transport
from gosgd.utils.byte_sizes import size
from gosgd.utils.durations import format_duration

PROGRESS_PREFIX = "gosgd: transferring "
_PROGRESS_INTERVAL_S = 5.0
_SAMPLE_INTERVAL_S = 0.5
_TCP_INFO = struct.Struct("=120xQQ16xII")
"""The fields `bytes_acked`, `bytes_received`, `data_segs_in` and `data_segs_out` of Linux's `struct tcp_info`."""
_MIN_BYTES_PER_S, _MIN_SEGMENT_BYTES = 16_000, 700
"""A connection carries bulk data above both limits. Heartbeats are slower, and polls of a store are shorter."""
_MIN_WAIT_S = 1.0
"""Enough for a responsive peer on the same host to take over weights that no checkpoint has."""
_libc = ctypes.CDLL(None)
own_sockets: set[int] = set()
"""The descriptors of Python sockets that carry weights."""


def _tcp_counters() -> dict[int, tuple[int, ...]]:
    """Return the `_TCP_INFO` fields of the sockets between workers, by inode.

    gloo, NCCL and UCX do not reveal their sockets, but leave them inheritable. Those of Python and Rust, and thus of
    the usual downloads and loggers, are not.
    """
    counters = {}
    for path in Path("/proc/self/fd").iterdir():
        descriptor = int(path.name)
        info, length = ctypes.create_string_buffer(_TCP_INFO.size), ctypes.c_uint(_TCP_INFO.size)
        # A `socket` object would need a duplicate, and closing that of a lock file would release the lock.
        if _libc.getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(length)) == 0:
            with contextlib.suppress(OSError):  # another thread has closed it
                if os.get_inheritable(descriptor) or descriptor in own_sockets:
                    counters[os.fstat(descriptor).st_ino] = _TCP_INFO.unpack(info.raw)
    return counters


class TrafficMeter:
    """Counts this process's bulk data from the kernel's TCP counters, as a collective reports only its end."""

    def __init__(self) -> None:
        self._counters = _tcp_counters()
        self._sampled_at = time.monotonic()
        self._sent = self._received = 0

    def received_bytes(self) -> int:
        self._sample()
        return self._received

    def sent_bytes(self) -> int:
        self._sample()
        return self._sent

    def total_bytes(self) -> int:
        self._sample()
        return self._sent + self._received

    def _sample(self) -> None:
        elapsed_s = time.monotonic() - self._sampled_at
        if elapsed_s < _SAMPLE_INTERVAL_S:
            return
        previous, self._counters = self._counters, _tcp_counters()
        self._sampled_at += elapsed_s
        for inode, counters in self._counters.items():
            pairs = zip(counters, previous.get(inode, (0, 0, 0, 0)), strict=True)
            sent, received, segments_in, segments_out = (new - old for new, old in pairs)
            if sent >= max(_MIN_BYTES_PER_S * elapsed_s, _MIN_SEGMENT_BYTES * segments_out):
                self._sent += sent
            if received >= max(_MIN_BYTES_PER_S * elapsed_s, _MIN_SEGMENT_BYTES * segments_in):
                self._received += received


class TransferTimeout:
    """The limit of a wait for peers. It expires after `timeout_s` without progress, or at the worker's deadline."""

    def __init__(self, transport: Transport, timeout_s: float) -> None:
        self._transport = transport
        self._timeout_s = timeout_s
        self._progress: object = None
        self._earliest_end = time.monotonic() + (0.0 if transport.deadline.has_checkpoints else _MIN_WAIT_S)
        self.restart()

    def restart(self) -> None:
        self._end = time.monotonic() + self._timeout_s

    def has_expired(self, state: object = None, readers: Iterable[WorkerStatus] | None = None) -> bool:
        """Progress is a change of `state`, or data that `readers` (default: all workers) get from other hosts."""
        transport = self._transport
        if readers is None:
            readers = () if transport.reaches_all else transport.all_statuses()
        if (progress := (state, sum(status.transferred_bytes for status in readers))) != self._progress:
            self._progress = progress
            self.restart()
        return time.monotonic() > min(self._end, max(self._earliest_end, transport.deadline.at))


@contextlib.contextmanager
def show_progress(
    subject: str,
    total_bytes: float,
    enabled: bool = True,
    done_bytes: Callable[[], float] | None = None,
    sends: bool = False,
) -> Iterator[None]:
    """Print the bytes and the remaining time every few seconds, as long as the transfer in the context advances.

    Args:
        done_bytes: called from another thread. By default, it counts the bytes that this process receives.
        sends: count the sent bytes instead.
    """
    if not enabled:
        yield
        return
    count_bytes = done_bytes or (TrafficMeter().sent_bytes if sends else TrafficMeter().received_bytes)
    has_ended = threading.Event()

    def report() -> None:
        start_time = shown_at = time.monotonic()
        shown_bytes = 0.0
        while not has_ended.wait(_SAMPLE_INTERVAL_S):
            now, nbytes = time.monotonic(), count_bytes()
            if not nbytes:  # the wait for the sender says nothing about the link
                start_time = shown_at = now
            elif shown_bytes < nbytes < total_bytes and now - shown_at >= _PROGRESS_INTERVAL_S:
                shown_at, shown_bytes = now, nbytes
                remaining = format_duration(round((now - start_time) * (total_bytes - nbytes) / nbytes))
                line = f"{PROGRESS_PREFIX}{subject}: {size(nbytes)} of {size(total_bytes)}, {remaining} left"
                print(line, file=sys.stderr, flush=True)

    thread = threading.Thread(target=report, name="gosgd-transfer-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
