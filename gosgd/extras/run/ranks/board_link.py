"""Replicates board records between the hosts of a job.

Each process sends its own changes to one process on every other host. Heartbeats use a separate connection, so that
they are not delayed by a large record. Changes are not acknowledged, and none are queued for a disconnected host.
Instead, a new connection starts by sending everything that the receiver may lack, ordered by modification time.

Only a record's latest state is replicated. A record that is removed before it is sent never arrives, and if two hosts
`put` the same name, each keeps its own content. Do not reuse a removed name, because removals are sent again on new
connections.

A new connection also passes on the records of third hosts, but not their replacements. So a record may arrive before a
replacement that its author made earlier: poll a mutable record, and do not infer its content from another record.

Journals are most of the traffic, so a process sends its journal to a single *backup host*, and other processes fetch it
on demand. On exit, a process sends its journal to all hosts, because they may still write a checkpoint.
"""

import contextlib
import logging
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from multiprocessing import AuthenticationError
from typing import Any, NamedTuple

from gosgd.extras.run.ranks.board import Board, RecordChange, is_for
from gosgd.extras.run.ranks.journal_names import is_journal_data, is_versioned, journal_prefix
from gosgd.extras.run.ranks.record_writer import TICK_S, RecordWriter
from gosgd.extras.run.ranks.signed_channel import SILENCE_S, SignedChannel
from gosgd.gossip.communication.network import listen
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.store.signed_records import sign
from gosgd.gossip.communication.transports.remote.registrar import clone_store
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_HEARTBEAT = "beat-"
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.05, 1.0
_BACKLOG = 10_000
"""Maximum number of removals that a process remembers, and of changes queued for a slow connection."""
_MAX_HANDSHAKES = 64
_DISCONNECT_ERRORS = (EOFError, ConnectionError)
_CONNECTION_ERRORS = (*_DISCONNECT_ERRORS, TimeoutError, BlockingIOError)
# multiprocessing asserts on a bad challenge.
_REJECTION_ERRORS = (AuthenticationError, AssertionError, ValueError, UserError)


class _Address(NamedTuple):
    rank: int
    host: str
    ip: str
    port: int


class _Change(NamedTuple):
    """The time and kind of the latest change to a record."""

    time_ns: int
    change: RecordChange


class BoardLink:
    """Keeps this host's board in sync with the boards of the other hosts, using background threads.

    `capacity` is the maximum number of ranks in the job. `host` is an ID common to all processes that share the board.
    """

    def __init__(self, board: Board, hosts: Hosts, rank: int, capacity: int, host: str) -> None:
        self._board, self._hosts, self._capacity = board, hosts, capacity
        self._lock = threading.Condition()
        self._addresses: dict[int, _Address] = {}
        self._senders: dict[tuple[str, bool], _Sender] = {}
        self._replaced: dict[str, _Change] = {}
        self._removed: OrderedDict[str, _Change] = OrderedDict()
        self._arriving: set[str] = set()
        self._lost_connections = 0
        self._backup: _Sender | None = None
        self._offered_journals: tuple[str, ...] = (journal_prefix(rank),)
        self._has_searched = threading.Event()
        self._channels: set[SignedChannel] = set()
        self._threads: list[threading.Thread] = []
        self._handshakes = threading.BoundedSemaphore(_MAX_HANDSHAKES)
        self._closing, self._closed = threading.Event(), threading.Event()

        self._listener = listen(hosts.address)
        self._worker_id = _Address(rank, host, hosts.address, self._listener.getsockname()[1])
        hosts.put(f"board/{rank}", self._worker_id)
        board.on_change, board.fetch = self._queue_change, self._fetch
        self._start(self._accept)
        self._discovery_thread = self._start(self._discover_peers)

    def close(self, timeout_s: float, dead_ranks: Iterable[int] = ()) -> None:
        """Send the remaining changes within `timeout_s`, then stop all threads and close all sockets.

        The journals of `dead_ranks` are also sent to all hosts, because this host may have the only copy.
        """
        deadline = time.monotonic() + timeout_s
        self._board.on_change, self._board.fetch = lambda name, change: None, lambda prefix: None
        with self._lock:
            self._offered_journals += tuple(map(journal_prefix, dead_ranks))
            self._closing.set()
            for sender in self._record_senders():
                sender.request_comparison()
            for sender in self._senders.values():
                sender.wake.set()
        self._discovery_thread.join(timeout_s)
        for sender in list(self._senders.values()):
            sender.thread.join(max(0.0, deadline - time.monotonic()))
        with self._lock:
            self._closed.set()
            for channel in self._channels:
                channel.shut_down()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        deadline = time.monotonic() + TICK_S  # a thread blocked on the store or on a connection exits later
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        self._listener.close()

    def drain(self, timeout_s: float) -> None:
        """Wait until all queued changes have been sent. Skip hosts whose connections are known to lag behind."""
        senders = [one for one in list(self._senders.values()) if one.keeps_up]
        deadline = time.monotonic() + timeout_s
        for sender in senders:
            sender.keeps_up = sender.is_idle.wait(max(0.0, deadline - time.monotonic()))

    def _fetch(self, prefix: str) -> None:
        self._has_searched.wait(SILENCE_S)
        for sender in self._record_senders():
            sender.fetch(prefix)

    def _record_senders(self) -> list[_Sender]:
        """Return each other host's record sender (not its heartbeat sender), in ring order after this host."""
        with self._lock:
            hosts = sorted({host for host, _ in self._senders}, key=lambda host: (host < self._worker_id.host, host))
            return [self._senders[host, False] for host in hosts]

    def _choose_backup(self) -> None:
        """Make the next connected host in the ring the backup host. The caller must hold the lock."""
        before, self._backup = self._backup, next((one for one in self._record_senders() if one.is_connected), None)
        if self._backup is not None and self._backup is not before:
            self._backup.request_comparison()

    def _queue_change(self, name: str, change: RecordChange) -> None:
        time_ns = time.time_ns() if change is RecordChange.REMOVED else self._board.time_of(name)
        if time_ns is None:  # another process has removed the record
            return
        with self._lock:
            if change is RecordChange.PUT and name in self._removed:  # other hosts may still have the old record
                change = RecordChange.REPLACED
            entry = _Change(time_ns, change)
            self._remember(name, entry)
            for sender in self._senders.values():
                sender.add(name, entry)

    def _remember(self, name: str, entry: _Change) -> None:
        """Remember a replacement or removal, to resend it on a new connection. The caller must hold the lock."""
        self._replaced.pop(name, None)
        self._removed.pop(name, None)
        if entry.change is RecordChange.REPLACED:
            self._replaced[name] = entry
        elif entry.change is RecordChange.REMOVED:
            self._removed[name] = entry
            if len(self._removed) > _BACKLOG:
                self._removed.popitem(last=False)

    def _discover_peers(self) -> None:
        """Poll the store for other ranks' addresses. Poll once more after `close`, so that no host is missed."""
        hosts = replace(self._hosts, store=clone_store(self._hosts.store))
        published: dict[int, Any] = {}
        pause, last = _FIRST_PAUSE_S, False
        while not last:
            last = self._closing.is_set()
            try:
                for rank in range(self._capacity):
                    with contextlib.suppress(TimeoutError):  # the stored address has a wrong signature
                        address = hosts.get(f"board/{rank}", TICK_S) if hosts.has(f"board/{rank}") else None
                        if address is not None and address != published.get(rank):
                            published[rank] = address
                            self._add_peer(_Address(*address))
            except RuntimeError:  # the store is unreachable, which the exchange reports; known addresses stay valid
                return
            finally:
                self._has_searched.set()
            self._closing.wait(pause)
            pause = min(1.2 * pause, _LONGEST_PAUSE_S)

    def _add_peer(self, address: _Address) -> None:
        """Register a rank's address, and start the two senders for its host unless they exist."""
        with self._lock:
            self._addresses[address.rank] = address
            for heartbeats in (False, True) if address.host != self._worker_id.host else ():
                if (address.host, heartbeats) not in self._senders:
                    self._senders[address.host, heartbeats] = _Sender(self, address.host, heartbeats)
                self._senders[address.host, heartbeats].is_silent = False

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                connected, _ = self._listener.accept()
            except OSError:  # the link is closed, or the process has too many open files
                self._closed.wait(TICK_S)
                continue
            if self._handshakes.acquire(blocking=False):
                self._start(self._serve, connected)
            else:
                connected.close()

    def _serve(self, connected: socket.socket) -> None:
        try:
            with self._channel(connected) as channel:
                try:
                    channel.admit(self._key(self._worker_id.host))
                finally:
                    self._handshakes.release()
                _Receiver(self, channel).run()
        except _CONNECTION_ERRORS:
            pass
        except (OSError, *_REJECTION_ERRORS) as error:
            _log.warning("worker %d: closed a control connection to another rank: %s", self._worker_id.rank, error)

    def _key(self, host: str) -> bytes:
        """Return the authentication key for `host`. Keys differ by host, as a stale address may reach another host."""
        return sign(self._hosts.key, f"{self._hosts.prefix}/board", host)

    @contextlib.contextmanager
    def _channel(self, connected: socket.socket) -> Iterator[SignedChannel]:
        """Yield a channel over a socket, and register it so that `close` can interrupt it."""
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
                channel.shut_down()  # forked DataLoader workers may have inherited the socket
                channel.close()

    def _start(self, target: Callable[..., None], *arguments: Any) -> threading.Thread:
        thread = threading.Thread(target=target, args=arguments, name="gosgd-board-link", daemon=True)
        with self._lock:
            thread.start()
            self._threads = [*(other for other in self._threads if other.is_alive()), thread]
        return thread


class _Sender:
    """Sends changes to one process of another host: either only heartbeats, or all other records."""

    def __init__(self, link: BoardLink, host: str, heartbeats: bool) -> None:
        self._link, self._board, self._host, self._heartbeats = link, link._board, host, heartbeats
        self._queue: OrderedDict[str, _Change] | None = None  # None: rebuild it by comparing the two boards
        self._longest_queue = _BACKLOG
        self._needs_comparison = False
        self.wake, self.is_idle = threading.Event(), threading.Event()
        self.keeps_up = self.is_connected = self.is_silent = False
        self.thread = link._start(self._run)

    def add(self, name: str, entry: _Change) -> None:
        """Queue a change, replacing any queued change of the same record. The caller must hold the link's lock."""
        if self._queue is not None and self._should_send(name):
            self._queue[name] = entry
            self._queue.move_to_end(name)
            if len(self._queue) > self._longest_queue:
                self._queue = None
            self.is_idle.clear()
            self.wake.set()

    def request_comparison(self) -> None:
        """Make the sender thread ask again which records the host lacks. The caller must hold the link's lock."""
        self._needs_comparison = True
        self.is_idle.clear()
        self.wake.set()

    def fetch(self, prefix: str) -> None:
        """Copy the host's missing or newer records that start with `prefix` to this board, in the calling thread."""
        for address in self._candidates():
            if self.is_silent:  # the last connection to this host timed out, so do not waste time on another one
                return
            try:
                with self._connect(address) as channel:
                    channel.write({"do": "fetch", "prefix": prefix})
                    _Receiver(self._link, channel).run()
                return
            except (EOFError, OSError, *_REJECTION_ERRORS) as error:
                _log.debug(
                    "worker %d: cannot fetch from worker %d: %r", self._link._worker_id.rank, address.rank, error
                )
                # The host's other processes would time out too; its backup host can still provide the journals.
                if not isinstance(error, _DISCONNECT_ERRORS):
                    return

    def _should_send(self, name: str) -> bool:
        if is_journal_data(name):
            link = self._link
            gets_journals = link._backup is self or (link._closing.is_set() and not self._heartbeats)
            return gets_journals and name.startswith(link._offered_journals)
        return name.startswith(_HEARTBEAT) == self._heartbeats and is_for(self._host, name)

    @contextlib.contextmanager
    def _connect(self, address: _Address) -> Iterator[SignedChannel]:
        with self._link._channel(socket.create_connection((address.ip, address.port), SILENCE_S)) as channel:
            channel.greet(self._link._key(self._host))
            yield channel

    def _run(self) -> None:
        link = self._link
        while not link._closed.is_set():
            host_has_ended = link._closing.is_set()
            for address in self._candidates():
                try:
                    with self._connect(address) as channel:
                        self._send_until_closing(RecordWriter(self._board, channel))
                    return
                except (EOFError, OSError, *_REJECTION_ERRORS) as error:
                    host_has_ended &= isinstance(error, ConnectionRefusedError)
                    self.is_silent = not isinstance(error, _DISCONNECT_ERRORS)
                    _log.debug(
                        "worker %d: cannot send control messages to worker %d: %r",
                        link._worker_id.rank,
                        address.rank,
                        error,
                    )
                with link._lock:
                    self._queue, self.is_connected = None, False
                    link._choose_backup()
            if host_has_ended:
                return
            self.wake.wait(TICK_S)
            self.wake.clear()

    def _candidates(self) -> Iterator[_Address]:
        """Yield the address of each process on the host once, including processes that appear in the meantime.

        All senders try the lowest rank first. A single receiver then sees all their transfers, and can avoid receiving
        the same large record twice.
        """
        tried: set[_Address] = set()
        while not self._link._closed.is_set():
            with self._link._lock:
                untried = {address for address in self._link._addresses.values() if address.host == self._host} - tried
            if not untried:
                return
            tried.add(min(untried))
            yield min(untried)

    def _send_until_closing(self, writer: RecordWriter) -> None:
        link = self._link
        writer.ask({"do": "hello", "address": link._worker_id})
        with link._lock:
            self.is_connected, self.is_silent = True, False
            link._choose_backup()
        compared_departures = writer.departures
        while True:
            self.wake.clear()
            writer.keep_alive()
            with link._lock:
                closing = link._closing.is_set()
                outdated = self._queue is None or self._needs_comparison or writer.departures != compared_departures
                self._needs_comparison, compared_departures = False, writer.departures
                first = self._queue.popitem(last=False) if self._queue and not outdated else None
                if first is None and not outdated:
                    self.keeps_up = True
                    self.is_idle.set()
            if outdated:
                self._compare(writer)
            elif first is not None:
                name, entry = first
                writer.send(name, entry.change, entry.time_ns)
            elif closing:
                writer.ask({"do": "end"})
                return
            else:
                self.wake.wait(TICK_S)

    def _compare(self, writer: RecordWriter) -> None:
        """Compare this board with the receiver's, and queue every change that the receiver lacks."""
        link = self._link
        with link._lock:
            if self._queue is None:
                remembered = (link._replaced | link._removed).items()
                self._queue = OrderedDict(item for item in remembered if self._should_send(item[0]))
                self._longest_queue = len(self._queue) + _BACKLOG
        missing = writer.offer([name for name in self._board.names() if self._should_send(name)])
        with link._lock:
            if self._queue is not None:
                for name, time_ns in missing.items():
                    entry = _Change(time_ns, RecordChange.PUT)
                    self._queue[name] = max(entry, self._queue.get(name, entry))
                self._queue = OrderedDict(sorted(self._queue.items(), key=lambda item: item[1]))
                self._longest_queue = len(self._queue) + _BACKLOG


class _Receiver:
    """Applies the changes of one sender to the board of this host."""

    def __init__(self, link: BoardLink, channel: SignedChannel) -> None:
        self._link, self._channel = link, channel
        self._board = Board(link._board.folder, link._board.spill)  # no `on_change`, so changes are not forwarded
        self._replied_at = time.monotonic()

    def run(self) -> None:
        link = self._link
        try:
            while True:
                message, data = self._read()
                match message["do"]:
                    case "hello":
                        # Learning the address here is faster than polling the store, and works after the store is gone.
                        link._add_peer(_Address(*message["address"]))
                        self._reply(answer=True)
                    case "offer":
                        unknown = [
                            name for name, at in message["times"].items() if self._lacks(_validated_name(name), at)
                        ]
                        self._reply(answer=[name for name in unknown if name not in link._removed])
                    case "fetch":
                        self._send_back(message["prefix"])
                        return
                    case "write":
                        self._write(_validated_name(message["name"]), RecordChange(message["change"]), message, data)
                    case "remove":
                        with link._lock:
                            link._remember(
                                _validated_name(message["name"]), _Change(time.time_ns(), RecordChange.REMOVED)
                            )
                        self._board.remove(message["name"])
                    case "end":
                        self._reply(answer=True)
                        return
        except _CONNECTION_ERRORS:
            # The sender may have failed after sending some records only to other hosts. The remaining senders see this
            # counter change, and compare their boards with this one again.
            with link._lock:
                link._lost_connections += 1
            raise

    def _lacks(self, name: str, time_ns: int) -> bool:
        own_ns = self._board.time_of(name)
        return own_ns is None or (is_versioned(name) and own_ns < time_ns)

    def _send_back(self, prefix: str) -> None:
        """Answer a fetch request. For this, the receiver acts as the sender on the same connection."""
        writer = RecordWriter(self._board, self._channel)
        missing = writer.offer([name for name in self._board.names() if name.startswith(prefix)])
        for name in sorted(missing, key=missing.__getitem__):
            writer.send(name, RecordChange.PUT)
        writer.ask({"do": "end"})

    def _write(self, name: str, change: RecordChange, message: dict[str, Any], data: bytes) -> None:
        if not message["ask"]:
            self._store(name, change, message, [data])
            return
        with self._exclusive_transfer(name):
            wanted = change is RecordChange.REPLACED or self._lacks(name, message["time"])
            self._reply(answer=wanted)
            if wanted:
                self._store(name, change, message, self._pieces(message["bytes"]))

    def _store(self, name: str, change: RecordChange, message: dict[str, Any], pieces: Iterable[bytes]) -> None:
        size = message["bytes"]
        if is_versioned(name):
            self._board.store_copy(name, size, pieces, message["time"])
        elif change is RecordChange.PUT:
            self._board.put_parts(name, size, pieces)
        else:
            self._board.replace(name, *pieces)

    @contextlib.contextmanager
    def _exclusive_transfer(self, name: str) -> Iterator[None]:
        """Wait while another sender is transferring the record, since that transfer may fail. Then claim the record."""
        link = self._link
        while True:
            with link._lock:
                if link._lock.wait_for(lambda: name not in link._arriving, TICK_S):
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
            _, piece = self._read()  # a keep-alive message between two pieces has no payload
            size -= len(piece)
            yield piece

    def _read(self) -> tuple[dict[str, Any], bytes]:
        received = self._channel.read()
        if time.monotonic() - self._replied_at >= TICK_S:
            self._reply()
        return received

    def _reply(self, **answer: Any) -> None:
        # If this process was suspended, the sender has reconnected to another process. Applying the stale changes that
        # are still in the socket would undo newer ones.
        if time.monotonic() - self._replied_at > SILENCE_S:
            raise TimeoutError("the sender has switched to another process")
        self._replied_at = time.monotonic()
        self._channel.write({"departures": self._link._lost_connections, **answer})


def _validated_name(name: str) -> str:
    if not name or name.startswith(".") or "/" in name:
        raise ValueError(f"got the record name {name!r}, expected one without a slash or a leading dot")
    return name
