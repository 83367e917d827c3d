"""Copies the records of a script between the boards of the hosts of a job.

Each process sends its own changes to one process of every other host. Heartbeats have a connection of their own, so
that they do not wait behind a large record. Nothing is queued for a host without a connection, and changes are not
acknowledged: a new connection begins with all that the receiver may lack, in the order of the modification times.

Only the state of a record is copied. One that is removed before it has been sent never arrives, and if two hosts put
the same name, each keeps its own content. A removed name should not be used again, because removals are repeated.
"""

from __future__ import annotations

import contextlib
import io
import logging
import os
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from multiprocessing import AuthenticationError
from typing import Any, NamedTuple

from gosgd.configs.support.errors import UserError
from gosgd.gossip.store.rendezvous import Hosts, listening_address
from gosgd.gossip.store.signed_records import sign
from gosgd.gossip.transports.remote.registrar import clone_store
from gosgd.trainers.user_scripts.ranks.board import Board, Change, is_for
from gosgd.trainers.user_scripts.ranks.signed_channel import SILENCE_S, SignedChannel

_log = logging.getLogger("gosgd")
_HEARTBEAT = "beat-"
_PIECE_BYTES = 1 << 16
_TICK_S = 0.5
"""Interval of the signs of life in both directions of a connection, and of attempts to connect."""
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.05, 1.0
_NAMES_PER_OFFER = 1000
_BACKLOG = 10_000
"""Number of removals that a process remembers, and of changes that may pile up behind a slow connection."""
_HANDSHAKES = 64
_LOST = (EOFError, ConnectionError, TimeoutError, BlockingIOError)
_REFUSED = (AuthenticationError, AssertionError, ValueError, UserError)  # multiprocessing asserts on a bad challenge


class _Address(NamedTuple):
    rank: int
    host: str
    ip: str
    port: int


class _Entry(NamedTuple):
    """The last change of a record."""

    time_ns: int
    change: Change


class BoardLink:
    """Keeps the board of this host equal to those of the other hosts, from background threads.

    Args:
        capacity: number of ranks that the job can have.
        host: identifies the board; it is equal for the processes that share it.
    """

    def __init__(self, board: Board, hosts: Hosts, rank: int, capacity: int, host: str) -> None:
        self._board, self._hosts, self._capacity = board, hosts, capacity
        self._lock = threading.Condition()
        self._addresses: dict[int, _Address] = {}
        self._senders: dict[tuple[str, bool], _Sender] = {}
        self._replaced: dict[str, _Entry] = {}
        self._removed: OrderedDict[str, _Entry] = OrderedDict()
        self._arriving: set[str] = set()
        self._departures = 0
        self._channels: set[SignedChannel] = set()
        self._threads: list[threading.Thread] = []
        self._handshakes = threading.BoundedSemaphore(_HANDSHAKES)
        self._closing, self._closed = threading.Event(), threading.Event()

        ip = listening_address(hosts)
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        self._listener = socket.create_server((ip, 0), family=family, backlog=128)
        self._me = _Address(rank, host, ip, self._listener.getsockname()[1])
        hosts.put(f"board/{rank}", self._me)
        board.on_change = self._changed
        self._start(self._accept)
        self._finder = self._start(self._find)

    def close(self, timeout_s: float) -> None:
        """Send the remaining changes within the time limit, and end all threads and sockets."""
        deadline = time.monotonic() + timeout_s
        self._board.on_change = lambda name, change: None
        self._closing.set()
        for sender in list(self._senders.values()):
            sender.wake.set()
        self._finder.join(timeout_s)
        for sender in list(self._senders.values()):
            sender.thread.join(max(0.0, deadline - time.monotonic()))
        with self._lock:
            self._closed.set()
            for channel in self._channels:
                channel.shut_down()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        deadline = time.monotonic() + _TICK_S  # a thread that waits for the store or for a connection ends later
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        self._listener.close()

    def drain(self, timeout_s: float) -> None:
        """Wait until the changes so far have left this process, for the hosts whose connections have kept up."""
        senders = [one for one in list(self._senders.values()) if one.keeps_up]
        deadline = time.monotonic() + timeout_s
        for sender in senders:
            sender.keeps_up = sender.is_idle.wait(max(0.0, deadline - time.monotonic()))

    def _changed(self, name: str, change: Change) -> None:
        time_ns = time.time_ns() if change is Change.REMOVED else self._board.time_of(name)
        if time_ns is None:  # another process has removed it
            return
        with self._lock:
            if change is Change.PUT and name in self._removed:  # other hosts may still have the earlier record
                change = Change.REPLACED
            entry = _Entry(time_ns, change)
            self._remember(name, entry)
            for sender in self._senders.values():
                sender.add(name, entry)

    def _remember(self, name: str, entry: _Entry) -> None:
        """Keep the changes that a comparison of names cannot reveal. The caller holds the lock."""
        self._replaced.pop(name, None)
        self._removed.pop(name, None)
        if entry.change is Change.REPLACED:
            self._replaced[name] = entry
        elif entry.change is Change.REMOVED:
            self._removed[name] = entry
            if len(self._removed) > _BACKLOG:
                self._removed.popitem(last=False)

    def _find(self) -> None:
        """Follow the addresses in the store. The last search begins after `close`, so that no host is left out."""
        hosts = replace(self._hosts, store=clone_store(self._hosts.store))
        published: dict[int, Any] = {}
        pause, last = _FIRST_PAUSE_S, False
        while not last:
            last = self._closing.is_set()
            try:
                for rank in range(self._capacity):
                    with contextlib.suppress(TimeoutError):  # the record has a wrong signature
                        address = hosts.get(f"board/{rank}", _TICK_S) if hosts.has(f"board/{rank}") else None
                        if address is not None and address != published.get(rank):
                            published[rank] = address
                            self._meet(_Address(*address))
            except RuntimeError:  # the store is lost, which the exchange reports; the known addresses remain valid
                return
            self._closing.wait(pause)
            pause = min(1.2 * pause, _LONGEST_PAUSE_S)

    def _meet(self, address: _Address) -> None:
        with self._lock:
            self._addresses[address.rank] = address
            for heartbeats in (False, True):
                if address.host != self._me.host and (address.host, heartbeats) not in self._senders:
                    self._senders[address.host, heartbeats] = _Sender(self, address.host, heartbeats)

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                connected, _ = self._listener.accept()
            except OSError:  # the link is closed, or the process has too many open files
                self._closed.wait(_TICK_S)
                continue
            if self._handshakes.acquire(blocking=False):
                self._start(self._serve, connected)
            else:
                connected.close()

    def _serve(self, connected: socket.socket) -> None:
        try:
            with self._channel(connected) as channel:
                try:
                    channel.admit(self._key(self._me.host))
                finally:
                    self._handshakes.release()
                _Receiver(self, channel).run()
        except _LOST:
            pass
        except (OSError, *_REFUSED) as error:
            _log.warning("worker %d: closed a connection for the records of the script: %s", self._me.rank, error)

    def _key(self, host: str) -> bytes:
        """Return the key of connections to a host. An outdated address may lead to the board of another one."""
        return sign(self._hosts.key, f"{self._hosts.prefix}/board", host)

    @contextlib.contextmanager
    def _channel(self, connected: socket.socket) -> Iterator[SignedChannel]:
        """Provide a channel that `close` interrupts."""
        channel = SignedChannel(connected)
        with self._lock:
            self._channels.add(channel)
            if self._closed.is_set():
                channel.shut_down()
        try:
            yield channel
        finally:
            with self._lock:
                self._channels.remove(channel)
                channel.shut_down()  # forked loader processes may have copies of the socket
                channel.close()

    def _start(self, target: Callable[..., None], *arguments: Any) -> threading.Thread:
        thread = threading.Thread(target=target, args=arguments, name="gosgd-board-link", daemon=True)
        with self._lock:
            thread.start()
            self._threads = [*(other for other in self._threads if other.is_alive()), thread]
        return thread


class _Sender:
    """Sends either the heartbeats or all other records to one process of a host."""

    def __init__(self, link: BoardLink, host: str, heartbeats: bool) -> None:
        self._link, self._board, self._host, self._heartbeats = link, link._board, host, heartbeats
        self._queue: OrderedDict[str, _Entry] | None = None  # None if the changes must be found by a comparison
        self._longest_queue = _BACKLOG
        self._heard_at = self._ticked_at = 0.0
        self._departures = self._compared_departures = 0
        self.wake, self.is_idle = threading.Event(), threading.Event()
        self.keeps_up = False
        self.thread = link._start(self._run)

    def add(self, name: str, entry: _Entry) -> None:
        """Queue a change, in place of an earlier one of the record. The caller holds the link's lock."""
        if self._queue is not None and self._carries(name):
            self._queue[name] = entry
            self._queue.move_to_end(name)
            if len(self._queue) > self._longest_queue:
                self._queue = None
            self.is_idle.clear()
            self.wake.set()

    def _carries(self, name: str) -> bool:
        return name.startswith(_HEARTBEAT) == self._heartbeats and is_for(self._host, name)

    def _run(self) -> None:
        link = self._link
        while not link._closed.is_set():
            host_has_ended = link._closing.is_set()
            for address in self._candidates():
                try:
                    with link._channel(socket.create_connection((address.ip, address.port), SILENCE_S)) as channel:
                        channel.greet(link._key(self._host))
                        self._send_until_closing(channel)
                    return
                except (EOFError, OSError, *_REFUSED) as error:
                    host_has_ended &= isinstance(error, ConnectionRefusedError)
                    _log.debug("worker %d: cannot send records to worker %d: %r", link._me.rank, address.rank, error)
                with link._lock:
                    self._queue = None
            if host_has_ended:
                return
            self.wake.wait(_TICK_S)
            self.wake.clear()

    def _candidates(self) -> Iterator[_Address]:
        """Yield each process of the host once, including those that appear meanwhile.

        All senders prefer the lowest rank, which can then tell them that a record is already arriving.
        """
        tried: set[_Address] = set()
        while not self._link._closed.is_set():
            with self._link._lock:
                untried = {address for address in self._link._addresses.values() if address.host == self._host} - tried
            if not untried:
                return
            tried.add(min(untried))
            yield min(untried)

    def _send_until_closing(self, channel: SignedChannel) -> None:
        self._ask(channel, {"do": "hello", "address": self._link._me})
        while True:
            self.wake.clear()
            self._tick(channel)
            closing = self._link._closing.is_set()
            with self._link._lock:
                outdated = self._queue is None or self._departures != self._compared_departures
                first = self._queue.popitem(last=False) if self._queue and not outdated else None
                if first is None and not outdated:
                    self.keeps_up = True
                    self.is_idle.set()
            if outdated:
                self._compare(channel)
            elif first is not None:
                self._send(channel, *first)
            elif closing:
                self._ask(channel, {"do": "end"})
                return
            else:
                self.wake.wait(_TICK_S)

    def _compare(self, channel: SignedChannel) -> None:
        """Add all that the receiver lacks to the queue."""
        link = self._link
        self._compared_departures = self._departures
        with link._lock:
            if self._queue is None:
                remembered = (link._replaced | link._removed).items()
                self._queue = OrderedDict(item for item in remembered if self._carries(item[0]))
                self._longest_queue = len(self._queue) + _BACKLOG
        names = [name for name in self._board.names() if self._carries(name)]
        missing = {}
        for start in range(0, len(names), _NAMES_PER_OFFER):
            # Read the times first: a record that changes meanwhile may depend on records that are not offered.
            times = {name: self._board.time_of(name) for name in names[start : start + _NAMES_PER_OFFER]}
            for name in self._ask(channel, {"do": "offer", "names": list(times)}):
                if (time_ns := times[name]) is not None:
                    missing[name] = _Entry(time_ns, Change.PUT)
        with link._lock:
            if self._queue is not None:
                for name, entry in missing.items():
                    self._queue[name] = max(entry, self._queue.get(name, entry))
                self._queue = OrderedDict(sorted(self._queue.items(), key=lambda item: item[1]))
                self._longest_queue = len(self._queue) + _BACKLOG

    def _send(self, channel: SignedChannel, name: str, entry: _Entry) -> None:
        if entry.change is Change.REMOVED:
            if not self._board.has(name):
                channel.write({"do": "remove", "name": name})
            return
        with contextlib.suppress(FileNotFoundError), io.FileIO(f"{self._board.folder}/{name}") as file:
            status = os.fstat(file.fileno())
            if status.st_mtime_ns != entry.time_ns:  # newer content must not overtake the changes that preceded it
                return
            large = status.st_size > _PIECE_BYTES
            message = {"do": "write", "name": name, "change": entry.change, "bytes": status.st_size, "ask": large}
            if not large:
                channel.write(message, file.readall())
            elif self._ask(channel, message):
                while piece := file.read(_PIECE_BYTES):
                    self._tick(channel)
                    channel.write({"do": "piece"}, piece)

    def _ask(self, channel: SignedChannel, message: dict[str, Any]) -> Any:
        channel.write(message)
        while "answer" not in (reply := self._hear(channel)):
            pass
        return reply["answer"]

    def _tick(self, channel: SignedChannel) -> None:
        """Exchange signs of life. Writing alone succeeds for a long time if the receiver is stopped."""
        if time.monotonic() - self._ticked_at < _TICK_S:
            return
        self._ticked_at = time.monotonic()
        while channel.poll():
            self._hear(channel)
        if self._ticked_at - self._heard_at > SILENCE_S:
            raise TimeoutError("the receiver does not answer")
        channel.write({"do": "tick"})

    def _hear(self, channel: SignedChannel) -> dict[str, Any]:
        reply, _ = channel.read()
        self._heard_at, self._departures = time.monotonic(), reply["departures"]
        return reply


class _Receiver:
    """Applies the changes of one sender to the board of this host."""

    def __init__(self, link: BoardLink, channel: SignedChannel) -> None:
        self._link, self._channel = link, channel
        self._board = Board(link._board.folder, link._board.spill)  # without `on_change`: nothing is forwarded
        self._replied_at = time.monotonic()

    def run(self) -> None:
        """Serve the sender until it ends."""
        link = self._link
        try:
            while True:
                message, data = self._read()
                match message["do"]:
                    case "hello":
                        link._meet(_Address(*message["address"]))  # this is sooner than the store, and outlives it
                        self._reply(answer=True)
                    case "offer":
                        unknown = [name for name in message["names"] if not self._board.has(_checked(name))]
                        self._reply(answer=[name for name in unknown if name not in link._removed])
                    case "write":
                        self._write(_checked(message["name"]), Change(message["change"]), message, data)
                    case "remove":
                        with link._lock:
                            link._remember(_checked(message["name"]), _Entry(time.time_ns(), Change.REMOVED))
                        self._board.remove(message["name"])
                    case "end":
                        self._reply(answer=True)
                        return
        except _LOST:
            # The sender may have died with records that only other boards have. Their senders see this and compare.
            with link._lock:
                link._departures += 1
            raise

    def _write(self, name: str, change: Change, message: dict[str, Any], data: bytes) -> None:
        if not message["ask"]:
            self._store(name, change, len(data), [data])
            return
        with self._only_receiver_of(name):
            wanted = change is Change.REPLACED or not self._board.has(name)
            self._reply(answer=wanted)
            if wanted:
                self._store(name, change, message["bytes"], self._pieces(message["bytes"]))

    def _store(self, name: str, change: Change, size: int, pieces: Iterable[bytes]) -> None:
        if change is Change.PUT:
            self._board.put_parts(name, size, pieces)
        else:
            self._board.replace(name, *pieces)

    @contextlib.contextmanager
    def _only_receiver_of(self, name: str) -> Iterator[None]:
        """Wait while the record arrives from another sender, which may yet fail."""
        link = self._link
        while True:
            with link._lock:
                if link._lock.wait_for(lambda: name not in link._arriving, _TICK_S):
                    link._arriving.add(name)
                    break
            self._reply()
        try:
            yield
        finally:
            with link._lock:
                link._arriving.remove(name)
                link._lock.notify_all()

    def _pieces(self, size: int) -> Iterator[bytes]:
        while size > 0:
            _, piece = self._read()  # a tick between the pieces has no bytes
            size -= len(piece)
            yield piece

    def _read(self) -> tuple[dict[str, Any], bytes]:
        received = self._channel.read()
        if time.monotonic() - self._replied_at >= _TICK_S:
            self._reply()
        return received

    def _reply(self, **answer: Any) -> None:
        # After a stop of this process, the changes in the socket would undo newer ones that have taken another way.
        if time.monotonic() - self._replied_at > SILENCE_S:
            raise TimeoutError("the sender has turned to another process")
        self._replied_at = time.monotonic()
        self._channel.write({"departures": self._link._departures, **answer})


def _checked(name: str) -> str:
    if not name or name.startswith(".") or "/" in name:
        raise ValueError(f"got the record name {name!r}, expected one without a slash or a leading dot")
    return name
