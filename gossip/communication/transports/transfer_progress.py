"""Observes long network transfers, to show their progress and to tell a slow link from a hang.

gloo, NCCL and UCX report only that a transfer has ended, so the bytes come from the kernel's TCP counters. RDMA
bypasses these counters.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

from gosgd.gossip.communication.transports.base import Transport
from gosgd.utils.byte_sizes import size

PROGRESS_PREFIX = "gosgd: transferring "
_PROGRESS_INTERVAL_S = 5.0
_SAMPLE_INTERVAL_S = 0.5
_TCP_INFO = struct.Struct("=120xQQ16xII")
"""The fields `bytes_acked`, `bytes_received`, `data_segs_in` and `data_segs_out` of Linux's `struct tcp_info`."""
_MIN_BYTES_PER_S, _MIN_SEGMENT_BYTES = 16_000, 700
"""A connection carries bulk data above both limits. Heartbeats are slower, and polls of a store are shorter."""
_libc = ctypes.CDLL(None)


def _tcp_counters() -> dict[int, tuple[int, ...]]:
    """Return the `_TCP_INFO` fields of this process's TCP sockets, by inode."""
    counters = {}
    for path in Path("/proc/self/fd").iterdir():
        descriptor = int(path.name)
        info, length = ctypes.create_string_buffer(_TCP_INFO.size), ctypes.c_uint(_TCP_INFO.size)
        # A `socket` object would need a duplicate, and closing that of a lock file would release the lock.
        if _libc.getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(length)) == 0:
            with contextlib.suppress(OSError):  # another thread has closed it
                counters[os.fstat(descriptor).st_ino] = _TCP_INFO.unpack(info.raw)
    return counters


class TrafficMeter:
    """Counts the bulk data that this process has sent and received over TCP since the meter was created."""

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
    """A timeout that restarts whenever data moves between hosts for any worker that waits with such a timeout.

    Args:
        extends: False gives a fixed timeout, for a worker whose time is limited by a stop signal.
    """

    def __init__(self, transport: Transport, timeout_s: float, extends: bool = True) -> None:
        self._transport = transport
        self._timeout_s = timeout_s
        self._meter = TrafficMeter() if extends and not transport.reaches_all else None
        self._earlier_bytes = transport.status.transferred_bytes
        self._job_bytes = 0
        self.restart()

    def restart(self) -> None:
        self._deadline = time.monotonic() + self._timeout_s

    def has_expired(self) -> bool:
        """Call this regularly, because it also tells the peers that this worker's transfer continues."""
        transport = self._transport
        if self._meter is not None:
            transport.status.set_transferred_bytes(self._earlier_bytes + self._meter.total_bytes())
            job_bytes = sum(status.transferred_bytes for status in transport.all_statuses())
            if job_bytes != self._job_bytes:
                self._job_bytes = job_bytes
                self.restart()
        return time.monotonic() > self._deadline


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
                remaining = timedelta(seconds=round((now - start_time) * (total_bytes - nbytes) / nbytes))
                line = f"{PROGRESS_PREFIX}{subject}: {size(nbytes)} of {size(total_bytes)}, {remaining} left"
                print(line, file=sys.stderr, flush=True)

    thread = threading.Thread(target=report, name="gosgd-transfer-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
