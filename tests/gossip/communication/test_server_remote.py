"""Parameter server with remote workers: authentication, dropped connections and worker restarts."""

import logging
import math
import random
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection

import pytest
import torch
from support.remote_objects import PATIENCE_S, in_new_process, reaped, until
from support.remote_workers import KEY, Link
from support.servers import Mute, ServerInProcess, check_moves, pull, push
from torch.distributed import HashStore, TCPStore

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server import client as client_module
from gosgd.gossip.communication.parameter_server import server
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server.client import CentralClient, RemoteAddress
from gosgd.gossip.communication.parameter_server.server import Server
from gosgd.gossip.communication.parameter_server.server_process import listen
from gosgd.gossip.communication.parameter_server.server_protocol import ServerLostError, SocketChannel
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

D = 50_000


class Cluster:
    """A server in this process, and hosts whose workers reach it through a `Link`."""

    def __init__(self, workers: int, again=lambda: None, served: bool = True) -> None:
        self.directory = ShmDirectory.create(4, 1 + workers)
        self.directory.abandon_rank(0)
        self.hosts = Hosts(HashStore(), KEY, "remote", [[rank] for rank in range(4)], [0])
        self.listener = listen(self.hosts)
        self.link = Link(self.listener.getsockname()[1], again)
        self.hosts.put(protocol.ADDRESS_KEY, ["127.0.0.1", self.link.port])
        self.elsewhere: list[SharedMemory] = []
        self.clients: list[CentralClient] = []
        self.server = None
        if served:
            self.server = Server(self.directory, restarts=True, listener=self.listener, key=KEY)
            self.thread = threading.Thread(target=self.server.run, daemon=True)
            self.thread.start()

    def worker(self, rank: int, key: bytes = KEY, generation: int = 0) -> CentralClient:
        """Return the server client of a worker that runs on a separate host."""
        transport = SharedMemory(ShmDirectory.create(4, 1), rank, VectorSpec(D), generation)
        self.elsewhere.append(transport)
        address = RemoteAddress(Hosts(self.hosts.store, key, "remote", self.hosts.ranks, [rank]))
        self.clients.append(CentralClient(transport, D, address, patient=True))
        return self.clients[-1]

    def joined(self, *ranks: int) -> list[CentralClient]:
        workers = [self.worker(rank) for rank in ranks]
        with ThreadPoolExecutor(len(workers)) as pool:
            assert all(pool.map(lambda one: one.join(torch.zeros(D), 0), workers))
        return workers

    def end(self) -> None:
        for client in self.clients:
            client.close()
        self.link.close()
        if self.server is not None:
            with self.server._lock:
                for client in self.server._clients.values():  # do not wait for disconnected clients to reconnect
                    client.reconnect_by = math.inf if client.reconnect_by == math.inf else 0.0
            self.server.end()
            self.thread.join(30)
            assert not self.thread.is_alive()
        self.listener.close()
        for transport in self.elsewhere:
            transport.close()
            transport.directory.remove()
        self.directory.remove()


@pytest.fixture
def cluster(monkeypatch):
    made: list[Cluster] = []

    def make(*arguments, **options) -> Cluster:
        made.append(Cluster(*arguments, **options))
        return made[-1]

    yield make
    monkeypatch.setattr(server, "GRACE_S", 0.0)
    for one in made:
        one.end()


@pytest.mark.parametrize("move", [push, pull])
def test_updates_apply_exactly_once_despite_dropped_connections(cluster, move, caplog):
    count = 60
    while not all(told in caplog.text for told in ("request had been carried out", "request is sent again")):
        # The seed fixes after how many bytes the link is cut. Whether a request arrives before the cut depends on
        # thread timing, so repeat until both cases have occurred.
        chance = random.Random(3)
        job = cluster(2, again=lambda chance=chance: chance.randrange(1, 4 * D * 30))
        workers = job.joined(1, 2)
        with ThreadPoolExecutor(2) as pool:
            found = list(pool.map(lambda one: move(one, count), workers))
        assert job.link.cuts > 5
        check_moves(move is push, found, workers[0].peek(), count)


@pytest.mark.parametrize("move", [push, pull])
def test_update_is_not_reapplied_if_server_dies_before_replying(cluster, move, caplog):
    job = cluster(1, served=False)
    start = partial(ServerInProcess, str(job.directory.path), listener=job.listener, key=KEY)
    with (
        reaped([in_new_process(start, Mute)]) as (dying,),
        ThreadPoolExecutor(1) as pool,
    ):
        dying.answer()
        (worker,) = job.joined(1)
        moving = pool.submit(move, worker, 5)
        until(lambda: not dying.runner.is_alive())
        with reaped([in_new_process(start)]):
            found = moving.result(30)
            numbers, w = (found, 0.0) if move is push else found
            assert numbers == [1, 2, 3, 4, 5]
            torch.testing.assert_close(worker.peek() + w, torch.full((D,), 5.0))
    assert "request had been carried out" in caplog.text


def test_server_listens_only_at_the_address_of_its_host():
    hosts = Hosts(HashStore(), KEY, "remote", [[0], [1]], [0], address="127.0.0.2")
    with listen(hosts) as listener:
        assert listener.getsockname()[0] == "127.0.0.2"
        assert RemoteAddress(hosts)._look_up_address() == listener.getsockname()


def test_worker_with_wrong_secret_is_rejected(cluster, caplog):
    job = cluster(2)
    stranger = job.worker(1, key=b"of another job")
    stranger._address._address = "127.0.0.1", job.link.port  # set directly, because the address record is signed too
    with pytest.raises(ValueError, match=r"got a parameter server with another secret"):
        stranger.join(torch.zeros(D), 0)
    until(lambda: "rejected a connection without the key of this job" in caplog.text)  # logged by the server's thread
    worker, _ = job.joined(1, 2)
    assert push(worker, 1) == [1]


def test_a_worker_sends_nothing_to_a_server_without_the_secret(cluster):
    job = cluster(1, served=False)

    def impostor() -> None:
        accepted, _ = job.listener.accept()
        with Connection(accepted.detach()) as connection:
            connection.send_bytes(b"#CHALLENGE#" + bytes(20))
            connection.recv_bytes()
            connection.send_bytes(b"#WELCOME#")
            connection.recv_bytes()
            connection.send_bytes(b"guess")
            with suppress(EOFError):
                received.append(connection.recv_bytes())
                received.append(connection.recv_bytes())

    received: list[bytes] = []
    thread = threading.Thread(target=impostor)
    thread.start()
    with pytest.raises(ValueError, match="with another secret"):
        job.worker(1).join(torch.zeros(D), 0)
    thread.join()
    assert received == [b"#FAILURE#"]


def test_garbage_and_stalled_requests_do_not_block_other_workers(cluster):
    job = cluster(2)
    workers = job.joined(1, 2)
    where = "127.0.0.1", job.listener.getsockname()[1]
    for noise in (b"", b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 5000, b"\x00\x00\x00\x02{}"):
        with socket.create_connection(where) as raw:
            raw.sendall(noise)
    stopped = SocketChannel(socket.create_connection(where))
    me = {"member": [3, 0], "dimension": D, "dtype": "float32", "fingerprint": 0, "request": 0, "snapshot_s": 0}
    stopped.authenticate(KEY, me)
    stopped.receive()
    stopped._connection.send_bytes(b'{"do": "flush", "request": 1, "share": 1.0, "bytes": %d}' % (4 * D))
    began = time.monotonic()
    assert push(workers[0], 5) == [1, 2, 3, 4, 5]
    assert time.monotonic() - began < 20
    stopped.close()


def test_slow_handshake_times_out_so_workers_can_connect(cluster, monkeypatch, caplog):
    monkeypatch.setattr(protocol, "HANDSHAKE_S", 1.0)
    monkeypatch.setattr(server, "_MAX_HANDSHAKES", 1)
    job = cluster(1)
    with socket.create_connection(("127.0.0.1", job.listener.getsockname()[1])) as stranger:
        assert stranger.recv(100), "the challenge"
        stranger.sendall(b"\x00\x00\x10\x00")  # a length prefix for a long response that never arrives
        with socket.socket(socket.AF_UNIX) as local:
            local.connect(str(job.directory.path / protocol.SOCKET_FILE))
            assert local.recv(100), "workers of this host are not kept out"

        def refused() -> bool:
            with suppress(ConnectionError):
                stranger.sendall(b"x")
            return "rejected a connection without the key of this job" in caplog.text

        until(refused)
        monkeypatch.setattr(protocol, "HANDSHAKE_S", PATIENCE_S)
        (worker,) = job.joined(1)
        assert push(worker, 1) == [1]


def test_the_servers_host_sees_the_steps_and_weights_of_remote_workers(cluster):
    job = cluster(2)
    first, second = job.joined(1, 2)
    first._transport.words[control_block.PROCESS_STEPS] = first._transport.words[control_block.STEP] = 7
    second._transport.words[control_block.PROCESS_STEPS], second._transport.words[control_block.STEPS_BEFORE_RESUME] = (
        3,
        20,
    )
    push(first, 1)
    push(second, 1)
    assert (second.total_steps(earlier=False), second.total_steps(earlier=True)) == (10, 30)
    second._transport.words[control_block.PROCESS_STEPS] = 5
    assert second.total_steps(earlier=False) == 12, "its own steps since the last request count"
    first.publish(torch.full((D,), 4.0), 7)
    push(first, 1)
    here = SharedMemory(job.directory, 0, VectorSpec(D))
    assert [member.rank for member in here.members()] == [1, 2]
    member = here.members()[0]
    assert not here.dead(member)
    assert here.open(member)[control_block.STEP] == 7
    assert set(here.publication(member)[1].tolist()) == {4.0}
    second.leave()
    second.close()
    until(lambda: here.open(here.members()[1])[control_block.STATE] == State.GONE)
    here.close()


def test_publishing_weights_does_not_wait_for_server_update_lock(cluster):
    job = cluster(1)
    (worker,) = job.joined(1)
    here = SharedMemory(job.directory, 0, VectorSpec(D))
    with job.server._lock:
        worker.publish(torch.full((D,), 4.0), 7)
        until(lambda: here.open(here.members()[0])[control_block.PUBLISH_COUNT])
    assert set(here.publication(here.members()[0])[1].tolist()) == {4.0}
    here.close()


def test_steps_of_a_remote_worker_are_counted_once_after_its_server_was_restarted(cluster):
    job = cluster(1, served=False)
    start = partial(ServerInProcess, str(job.directory.path), listener=job.listener, key=KEY)
    here = SharedMemory(job.directory, 0, VectorSpec(D))

    def seen() -> tuple[int, int]:
        words = [here.open(member) for member in here.all_members()]
        return sum(one[control_block.PROCESS_STEPS] for one in words), sum(
            one[control_block.STEPS_BEFORE_RESUME] for one in words
        )

    with reaped([in_new_process(start)]) as (dying,):
        dying.answer()
        (worker,) = job.joined(1)
        (
            worker._transport.words[control_block.PROCESS_STEPS],
            worker._transport.words[control_block.STEPS_BEFORE_RESUME],
        ) = 7, 20
        push(worker, 1)
        assert seen() == (7, 20)
    with reaped([in_new_process(start)]):
        worker._transport.words[control_block.PROCESS_STEPS] = 10
        push(worker, 1)
        assert seen() == (10, 20)
        assert not here.dead(here.members()[-1])
    here.close()


def test_disconnected_worker_is_dropped_after_grace_period_and_can_rejoin(cluster, caplog, monkeypatch):
    monkeypatch.setattr(server, "GRACE_S", 0.1)
    job = cluster(2)
    first, second = job.joined(1, 2)
    push(second, 2)
    assert not first.leave(only_last=True)
    job.server._restarts = False
    second._channel.shut_down()
    until(lambda: "worker 2 has disconnected without leaving the job" in caplog.text)
    assert push(first, 1) == [3]
    assert first.leave(only_last=True)
    assert push(second, 1) == [4]
    assert not first.leave(only_last=True)


def test_background_pushes_apply_exactly_once_despite_dropped_connections(cluster, caplog):
    chance, outcomes = random.Random(3), []
    [worker] = cluster(1, again=lambda: chance.randrange(4 * D, 4 * D * 10)).joined(1)
    for _ in range(30):
        worker.finish_flush()
        worker.buffer.fill_(1.0)
        worker.start_flush(1.0, 1.0, lambda: None, lambda: outcomes.append(True), lambda: outcomes.append(False))
    assert set(worker.peek().tolist()) == {30.0} and outcomes == [True] * 30
    assert "reconnected" in caplog.text


def test_worker_still_joining_at_startup_deadline_is_not_dropped(cluster):
    job = cluster(2)
    job.server._deadline, job.server._restarts = 0.0, False
    slow, fast = job.worker(1), job.worker(2)
    slow._connect(lambda: False)
    assert fast.join(torch.zeros(D), 0)
    assert not fast.leave(only_last=True)


def test_restarted_worker_recovers_central_weights_and_step_count(cluster):
    job = cluster(2)
    first, second = job.joined(1, 2)
    first._transport.words[control_block.STEP] = first._transport.words[control_block.PROCESS_STEPS] = 40
    push(first, 1)
    again = job.worker(1, generation=1)
    assert again.join(torch.zeros(D), 0)
    assert again.before == [40, 40, 0]
    assert set(again.buffer.tolist()) == {1.0}
    with pytest.raises(ValueError, match="process 0 of worker 1 has been replaced by process 1"):
        push(first, 1)
    assert not second.leave(only_last=True)


def test_worker_logs_and_times_out_when_server_is_unreachable(cluster, caplog, monkeypatch):
    monkeypatch.setattr(client_module, "_LOG_INTERVAL_S", 0.1)
    job = cluster(1)
    (worker,) = job.joined(1)
    monkeypatch.setattr(client_module, "RENDEZVOUS_TIMEOUT_S", 1.0)
    job.link.close()
    with caplog.at_level(logging.WARNING), pytest.raises(ServerLostError, match="could not be reached for 1 s"):
        push(worker, 1)
    assert "lost the connection to the parameter server during a 'flush' request; reconnecting" in caplog.text
    assert re.search(r"worker 1: has waited \d+ s for the server", caplog.text)


def test_worker_fails_fast_when_server_and_store_are_unreachable(cluster, monkeypatch):
    job = cluster(1)
    (worker,) = job.joined(1)
    job.link.close()
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    lost = TCPStore("127.0.0.1", store.port, wait_for_workers=False)
    del store
    monkeypatch.setattr(worker._address, "_hosts", Hosts(lost, KEY, "remote", (), ()))
    with pytest.raises(ServerLostError, match="worker 0 and torchrun's rendezvous store are unreachable"):
        push(worker, 1)


def test_fetch_returns_none_when_interrupted_while_server_is_unreachable(cluster):
    job, stop = cluster(1), threading.Event()
    worker = job.worker(1)
    assert worker.join(torch.zeros(D), 0, stop.is_set)
    assert push(worker, 2) == [1, 2]
    job.link.close()
    threading.Timer(0.2, stop.set).start()
    assert worker.fetch() is None
    assert worker.peek() is None


def test_joining_transfers_only_the_weights_that_the_other_side_lacks(cluster, monkeypatch):
    send, transfers = SocketChannel.send, []

    def counted(channel, message, vector=None):
        if vector is not None:
            transfers.append("upload" if "do" in message else "download")
        send(channel, message, vector)

    monkeypatch.setattr(SocketChannel, "send", counted)
    job = cluster(3)
    workers = [job.worker(rank) for rank in (1, 2, 3)]
    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(lambda worker, value: worker.join(torch.full((D,), value), 0), workers, (1.0, 1.0, 2.0)))
    assert all(worker.buffer.eq(1).all() for worker in workers)
    assert transfers == ["upload", "download"]


def test_trained_weights_replace_central_weights_that_are_lost(cluster):
    job = cluster(2)
    fresh, resumed = job.worker(1), job.worker(2)
    resumed.is_resumed = True
    with ThreadPoolExecutor(2) as pool:
        assert all(pool.map(lambda worker: worker.join(torch.full((D,), float(worker is resumed)), 0), job.clients))
    assert fresh.buffer.eq(1).all()


@pytest.mark.parametrize("has_arrived", [False, True])
def test_a_worker_knows_whether_a_push_that_it_has_cancelled_was_applied(cluster, monkeypatch, has_arrived):
    job = cluster(1)
    (worker,) = job.joined(1)
    deadline, send = job.elsewhere[0].deadline, SocketChannel.send
    deadline.has_checkpoints = True

    def send_at_deadline(channel, message, vector=None):
        is_response = message.get("number") == 1 and "request" not in message
        if is_response if has_arrived else message.get("do") == "flush":
            deadline.limit(0)
        if not is_response:
            send(channel, message, vector)

    monkeypatch.setattr(SocketChannel, "send", send_at_deadline)
    assert worker.flush(torch.ones(D), 0.5) == (1 if has_arrived else None)
    assert job.server._central.vector.eq(int(has_arrived)).all()
    assert worker.leave()
