"""`BoardLink` replicates board records between hosts. The tests use real processes on the loopback interface."""

import contextlib
import os
import signal
import socket
import threading
import time

import pytest
from support.peak_memory import peak_rise
from support.remote_objects import in_new_process, reaped, until
from support.remote_workers import KEY, Link, hosts_of
from torch.distributed import HashStore, TCPStore

from gosgd.extras.run.ranks import board_link
from gosgd.extras.run.ranks.board import Board, only_for
from gosgd.extras.run.ranks.board_link import BoardLink
from gosgd.extras.run.ranks.signed_channel import SignedChannel
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.relayed_store import RelayedStore
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.utils.errors import UserError

CAPACITY = 6
LARGE = 4 << 20


class Process:
    """A rank with a `Board` and a `BoardLink`, which runs in its own process."""

    def __init__(self, port, rank, folder):
        self.board, self.hosts = Board(folder), hosts_of(port, CAPACITY, rank)
        self.link = BoardLink(self.board, self.hosts, rank, CAPACITY, folder.name)

    def change(self, *changes):
        for method, *arguments in changes:
            getattr(self.board, method)(*arguments)

    def port(self):
        return self.link._worker_id.port

    def advertise(self, port):
        self.link._worker_id = self.link._worker_id._replace(port=port)
        self.hosts.put(f"board/{self.link._worker_id.rank}", self.link._worker_id)

    def limit_backlog(self, changes):
        board_link._BACKLOG = changes
        for sender in self.link._senders.values():
            sender._longest_queue = changes

    def queued(self):
        return sum(len(sender._queue or ()) for sender in self.link._senders.values())

    def has_compared_with(self, hosts):
        senders = self.link._record_senders()
        return len(senders) == hosts and all(sender.is_idle.is_set() for sender in senders)

    def close(self, timeout_s, dead_ranks=()):
        self.link.close(timeout_s, dead_ranks)

    def memory_until(self, path):
        return peak_rise(lambda: until(path.exists))


class NarrowLink(Link):
    """A TCP proxy that counts bytes, and throttles each connection after it has carried `allowed` bytes."""

    allowed, carried = float("inf"), 0

    def _carry(self, one, other):
        mine = 0
        with contextlib.suppress(OSError):
            while content := one.recv(1 << 14):
                mine += len(content)
                with self._lock:
                    self.carried += len(content)
                if mine > self.allowed:
                    time.sleep(0.2)
                other.sendall(content)
        with contextlib.suppress(OSError):
            other.shutdown(socket.SHUT_RDWR)
        one.close()


class Job:
    def __init__(self, folder, stack):
        self.store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.a, self.b, self.c = (Board(folder / host) for host in "abc")
        self.stack = stack
        self.handles = stack.enter_context(reaped([]))

    def start(self, rank, board):
        handle = in_new_process(Process, self.store.port, rank, board.folder)
        self.handles.append(handle)
        handle.answer()
        return handle

    def narrow_link_to(self, process):
        link = self.stack.enter_context(contextlib.closing(NarrowLink(process.ask("port"))))
        process.ask("advertise", link.port)
        return link


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    with contextlib.ExitStack() as stack:
        yield Job(tmp_path, stack)


def deliver(process, name, *boards):
    """Wait until all of the process's changes so far have reached `boards`, by sending a marker record after them."""
    process.ask("change", ("put", name))
    until(lambda: all(board.has(name) for board in boards))


def in_order(board):
    return sorted(board.names(), key=board.time_of)


def test_a_record_has_its_exact_time_as_soon_as_it_appears(tmp_path):
    """A sender sorts records by timestamp, and may list the board before the link is notified of a change."""
    board, late = Board(tmp_path / "board"), []
    board.on_change = lambda name, change: late.append(board.time_of(name) >= before)
    for number in range(30):
        before = time.time_ns()
        (board.put if number % 3 else board.replace)(f"record-{number}", *[b"x"] * (number % 2))
    assert late == [True] * 30


@pytest.mark.slow
def test_changes_reach_all_other_hosts_in_their_order(job):
    processes = sender, *_ = job.start(0, job.a), job.start(1, job.b), job.start(2, job.b), job.start(3, job.c)
    # A connection that begins later would pass on the sender's records; see the next test.
    until(lambda: all(process.ask("has_compared_with", 2) for process in processes))
    sender.ask("change", ("put", "gone", b"x"), ("replace", "state", b"old"))
    deliver(sender, "first", job.b, job.c)
    names = [f"record-{number * 37 % 100}" for number in range(100)]
    puts = [("put", name, name.encode()) for name in names]
    sender.ask("change", *puts, ("remove", "gone"), ("replace", "state", b"new"))
    deliver(sender, "last", job.b, job.c)
    for board in (job.b, job.c):
        assert in_order(board) == ["first", *names, "state", "last"]
        assert [board.get(name) for name in [*names, "state"]] == [name.encode() for name in [*names, "new"]]


@pytest.mark.slow
def test_a_replacement_still_arrives_after_a_third_host_has_passed_on_a_later_record(job):
    link = job.narrow_link_to(job.start(0, job.c))
    author, _ = job.start(1, job.a), job.start(2, job.b)
    author.ask("change", ("replace", "state", b"old"))
    deliver(author, "first", job.b, job.c)
    link.allowed = 100_000
    author.ask("change", ("put", only_for("c", "large"), bytes(8 * LARGE)), ("replace", "state", b"new"))
    deliver(author, "last", job.b)
    job.start(3, job.b)
    until(lambda: job.c.has("last"))
    assert job.c.get("state") == b"old"
    link.allowed = float("inf")
    until(lambda: job.c.get("state") == b"new")


RECENT, SEGMENT = "journal-0-recent-0", "journal-0-segment-0"


@pytest.fixture
def with_journal(job):
    """Return the processes of three connected hosts. The first one has written a journal."""
    processes = author, _, _ = job.start(0, job.a), job.start(1, job.b), job.start(2, job.c)
    deliver(author, "connected", job.b, job.c)
    deliver(processes[2], "connected-too", job.a, job.b)
    author.ask("change", ("replace", RECENT, b"old"), ("put", SEGMENT, bytes(LARGE)))
    deliver(author, "written", job.b, job.c)
    return processes


def test_a_journal_goes_to_one_host_from_which_others_fetch_its_newest_version(job, with_journal):
    author, backup, third = with_journal
    assert job.b.get(RECENT) == b"old" and not job.c.has(RECENT) and not job.c.has(SEGMENT)
    third.ask("change", ("fetch", "journal-0-"))
    author.ask("change", ("replace", RECENT, b"new"))
    deliver(author, "last", job.b, job.c)
    author.kill()
    backup.ask("change", ("fetch", "journal-0-"))
    assert (job.b.get(RECENT), job.c.get(RECENT)) == (b"new", b"old")
    third.ask("change", ("fetch", "journal-0-"))
    assert job.c.get(RECENT) == b"new" and job.c.size(SEGMENT) == LARGE


@pytest.mark.slow
def test_the_next_host_gets_a_journal_whose_backup_host_is_lost(job, with_journal):
    with_journal[1].kill()
    until(lambda: job.c.has(RECENT) and job.c.has(SEGMENT))


@pytest.mark.slow
@pytest.mark.parametrize("is_dead", [False, True])
def test_a_process_that_ends_leaves_its_journal_and_those_of_dead_ranks_on_all_hosts(job, with_journal, is_dead):
    author, backup, _ = with_journal
    if is_dead:
        author.kill()
        backup.ask("close", 60, [0])
    else:
        author.ask("close", 60)
    assert job.c.get(RECENT) == b"old" and job.c.has(SEGMENT)


def test_a_copy_from_a_host_whose_clock_is_ahead_does_not_undo_a_later_write(tmp_path):
    board, tomorrow = Board(tmp_path / "board"), time.time_ns() + 86_400 * 10**9
    board.store_copy(RECENT, 3, [b"old"], tomorrow)
    board.replace(RECENT, b"new")
    board.store_copy(RECENT, 3, [b"old"], tomorrow)
    assert board.get(RECENT) == b"new"


@pytest.mark.slow
def test_a_late_host_gets_the_history_of_a_dead_author_in_its_order(job):
    author, _ = job.start(0, job.a), job.start(1, job.b)
    names = [f"record-{number * 37 % 1200}" for number in range(1200)]
    author.ask("change", *[("put", name, b"x") for name in names])
    deliver(author, "last", job.b)
    author.kill()
    job.start(0, job.c)
    until(lambda: job.c.has("last"))
    assert in_order(job.c) == [*names, "last"]


def test_a_record_that_its_killed_author_has_not_sent_is_supplied_by_another_process(job):
    author, other, _ = job.start(0, job.a), job.start(1, job.a), job.start(2, job.b)
    deliver(author, "one", job.b)
    deliver(other, "two", job.b)
    deliver(author, "three", job.b)  # the initial sync of `other` may have delivered "one" before the author connected
    job.a.put("unsent", b"x")
    author.kill()
    assert until(lambda: job.b.get("unsent")) == b"x"


def test_a_restarted_receiver_gets_what_it_has_missed_and_nothing_is_queued_meanwhile(job):
    sender, receiver = job.start(0, job.a), job.start(1, job.b)
    sender.ask("change", ("put", "gone", b"x"), ("replace", "state", b"old"), ("put", "again", b"old"))
    deliver(sender, "first", job.b)
    receiver.kill()
    sender.ask("change", ("remove", "gone"), ("put", "new"), ("replace", "state", b"new"))
    sender.ask("change", ("remove", "again"), ("put", "again", b"new"))
    until(lambda: sender.ask("queued") == 0)
    job.start(1, job.b)
    deliver(sender, "last", job.b)
    assert in_order(job.a) == in_order(job.b) == ["first", "new", "state", "again", "last"]
    assert job.b.get("state") == job.b.get("again") == b"new"


@pytest.mark.slow
def test_a_stopped_receiver_is_replaced_and_applies_no_old_changes_when_it_continues(job):
    stopped, sender = job.start(0, job.b), job.start(2, job.a)
    deliver(sender, "first", job.b)
    job.start(1, job.b)
    stopped.signal(signal.SIGSTOP)
    sender.ask("change", ("replace", "state", b"old"))
    until(lambda: job.b.has("state"))
    sender.ask("change", ("replace", "state", b"new"))
    deliver(sender, "second", job.b)
    stopped.signal(signal.SIGCONT)
    deliver(stopped, "third", job.a)
    stopped.ask("close", 60)
    assert job.b.get("state") == b"new"


@pytest.mark.slow
def test_heartbeats_pass_a_large_record_and_queued_replacements_are_sent_once(job):
    link = job.narrow_link_to(job.start(0, job.b))
    sender = job.start(1, job.a)
    deliver(sender, "first", job.b)
    link.allowed = 100_000
    sender.ask("change", ("put", "large", bytes(8 * LARGE)))
    until(lambda: link.carried > link.allowed)
    for number in range(50):
        sender.ask("change", ("put", f"record-{number}"), ("replace", "state", bytes([number]) * 50_000))
    sender.ask("change", ("replace", "beat-1", b"alive"))
    until(lambda: job.b.has("beat-1"))
    assert not job.b.has("large")
    link.allowed = float("inf")
    assert until(lambda: job.b.get("state")) == bytes([49]) * 50_000
    assert job.b.has("record-49")
    assert link.carried < 8 * LARGE + 1_000_000


@pytest.mark.slow
def test_changes_beyond_the_limit_of_the_queue_arrive_in_their_order(job):
    link = job.narrow_link_to(job.start(0, job.b))
    sender = job.start(1, job.a)
    deliver(sender, "first", job.b)
    sender.ask("limit_backlog", 10)
    link.allowed = 100_000
    sender.ask("change", ("put", "large", bytes(8 * LARGE)))
    until(lambda: link.carried > link.allowed)
    names = [f"record-{number}" for number in range(50)]
    sender.ask("change", ("remove", "first"), *[("put", name) for name in names])
    assert sender.ask("queued") <= 10
    link.allowed = float("inf")
    deliver(sender, "last", job.b)
    assert in_order(job.b) == ["large", *names, "last"]


def test_several_senders_transfer_a_large_record_once(job):
    content = os.urandom(LARGE)
    job.a.put("large", content)
    link = job.narrow_link_to(job.start(0, job.b))
    link.allowed = 100_000
    senders = [job.start(rank, job.a) for rank in (1, 2, 3)]
    for rank, sender in enumerate(senders):
        deliver(sender, f"beat-{rank}", job.b)
    link.allowed = float("inf")
    for sender in senders:
        sender.ask("close", 60)
    assert job.b.get("large") == content
    assert link.carried < 1.1 * LARGE


@pytest.mark.slow
def test_a_record_arrives_whole_after_a_cut_in_its_middle(job):
    link = job.narrow_link_to(job.start(0, job.b))
    link.allowed = 100_000
    content = os.urandom(LARGE)
    job.start(1, job.a).ask("change", ("put", "large", content))
    until(lambda: link.carried > 2 * link.allowed)
    link.cut()
    link.allowed = float("inf")
    assert until(lambda: job.b.get("large")) == content
    until(lambda: [path.name for path in job.b.folder.iterdir()] == ["large"])


@pytest.mark.slow
def test_neither_side_holds_a_large_record_in_memory(job):
    job.a.put("large", bytes(16 * LARGE))
    link = job.narrow_link_to(receiver := job.start(0, job.b))
    link.allowed = 0
    sides = [receiver, job.start(1, job.a)]
    for side in sides:
        side.begin("memory_until", job.b.folder / "large")
    link.allowed = float("inf")
    assert max(side.answer() for side in sides) < 4 * LARGE


def test_close_sends_the_rest_and_ends_all_threads_and_sockets(job):
    job.start(1, job.b)
    hosts = hosts_of(job.store.port, CAPACITY, 0)
    link = BoardLink(job.a, hosts, 0, CAPACITY, "a")
    job.a.put("large", bytes(LARGE))
    job.a.put("last")
    link.close(60)
    assert in_order(job.b) == ["large", "last"]
    until(lambda: not any(thread.name == "gosgd-board-link" for thread in threading.enumerate()))
    assert link._listener.fileno() == -1


@pytest.mark.parametrize(("number", "timeout_s"), [(signal.SIGSTOP, 0.2), (signal.SIGKILL, 3600)])
def test_close_waits_neither_beyond_its_limit_nor_for_a_host_that_has_ended(job, number, timeout_s):
    sender, receiver = job.start(0, job.a), job.start(1, job.b)
    deliver(sender, "first", job.b)
    receiver.signal(number)
    sender.ask("change", ("put", "large", bytes(LARGE)))
    sender.ask("close", timeout_s)
    assert not job.b.has("large")


def test_one_address_in_a_relayed_store_connects_both_directions(job):
    directories = [ShmDirectory.create(2, 2) for _ in range(2)]
    for directory in directories:
        job.stack.callback(directory.remove)
    stores = [RelayedStore(directory) for directory in directories]
    for rank, board in enumerate((job.a, job.b)):
        hosts = Hosts(stores[rank], KEY, "job", (), (rank,), elastic=True)
        job.stack.callback(BoardLink(board, hosts, rank, 2, board.folder.name).close, 0)
        board.put(f"from-{rank}")
    stores[0].deliver(stores[1].local_records())
    until(lambda: job.a.has("from-1") and job.b.has("from-0"))


@pytest.fixture
def local(job):
    """Return a `BoardLink` in this process and an unauthenticated channel to it."""
    link = BoardLink(job.a, Hosts(HashStore(), KEY, "job", (), ()), 0, 1, "a")
    job.stack.callback(link.close, 0)
    channel = SignedChannel(socket.create_connection(("127.0.0.1", link._worker_id.port)))
    job.stack.callback(channel.close)
    return link, channel


def write(channel, name):
    channel.write({"do": "write", "name": name, "change": 0, "bytes": 1, "ask": False}, b"x")


def test_a_connection_with_another_key_is_refused(local, caplog):
    _, channel = local
    with pytest.raises(UserError, match="another secret"):
        channel.greet(b"of another job")
    until(lambda: "closed a control connection" in caplog.text)


@pytest.mark.parametrize("name", ["../outside", ".hidden", ""])
def test_a_name_outside_the_board_is_refused(job, local, caplog, name):
    link, channel = local
    channel.greet(link._key("a"))
    write(channel, name)
    until(lambda: "expected one without a slash" in caplog.text)
    assert not [path for path in job.a.folder.parent.rglob("*") if path.is_file()]


def test_a_message_that_is_signed_for_another_position_is_refused(job, local, caplog):
    link, channel = local
    channel.greet(link._key("a"))
    write(channel, "valid")
    next(channel._written)
    write(channel, "invalid")
    until(lambda: "wrong signature" in caplog.text)
    assert job.a.names() == ["valid"]
