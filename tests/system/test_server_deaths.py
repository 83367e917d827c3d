"""Every update of the central weights is applied exactly once when servers or workers fail or stall."""

import random
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from support.fixtures import job_in_shared_memory  # noqa: F401 (the fixture `job`)
from support.remote_objects import answers, in_new_process, reaped, until
from support.servers import D, Mute, Pusher, ServerInProcess, ServerThread, check_moves, client_of, pull, push

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State
from gosgd.gossip.communication.membership.liveness_locks import is_held
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server.central_variable import CentralVariable
from gosgd.gossip.communication.parameter_server.client import CentralClient, LocalAddress
from gosgd.gossip.communication.parameter_server.server_process import ServerProcess
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


def test_killing_workers_mid_request_leaves_no_partial_update(job):
    """All pushes are vectors of ones, so a partial update would be visible."""
    running = ServerThread(job)
    dimension, chance = 100_000, random.Random(1)
    witness = Pusher(str(job.path), 0, dimension)
    for _ in range(6):
        victim = in_new_process(Pusher, str(job.path), 1, dimension)
        victim.answer()
        witness.peek()
        before = witness.client.version
        victim.begin("push", 1_000_000)
        until(lambda before=before: witness.peek() is not None and witness.client.version > before + 2)
        time.sleep(0.02 + 0.05 * chance.random())
        victim.kill()
    until(lambda: witness.client.leave(only_last=True))
    number = witness.push(1)[0]
    assert number > 10
    assert set(witness.peek().tolist()) == {float(number)}
    assert witness.client.leave()
    witness.client.close()
    running.join()
    assert running.figures[-1]["version"] == number


@pytest.fixture
def served(job):
    """Yield a job's processes, a server and two workers, with a function that kills and replaces the server."""
    with reaped([]) as everybody:
        start = partial(in_new_process, ServerInProcess, str(job.path))

        def again() -> None:
            everybody.pop(0).kill()
            everybody.insert(0, start())
            everybody[0].answer()

        everybody.append(start())
        everybody[0].answer()
        everybody += [in_new_process(Pusher, str(job.path), rank, 50_000) for rank in (0, 1)]
        answers(everybody[1:])
        yield everybody, again


@pytest.mark.slow
@pytest.mark.parametrize("move", ["push", "pull"])
def test_updates_apply_exactly_once_across_random_server_kills(served, job, move):
    (_, *workers), again = served
    chance, count = random.Random(2), 300
    for worker in workers:
        worker.begin(move, count)
    variable = CentralVariable.open(job.path / protocol.WEIGHTS_FILE, job.capacity)
    for moves in (chance.randrange(50, 150), chance.randrange(250, 350)):
        until(lambda moves=moves: variable.moves > moves)
        again()
    found = answers(workers)
    check_moves(move == "push", found, workers[0].ask("peek"), count)


@pytest.mark.parametrize("move", [push, pull])
def test_update_is_not_reapplied_if_server_dies_before_replying(job, caplog, move):
    with (
        reaped([in_new_process(ServerInProcess, str(job.path), Mute)]) as (dying,),
        ThreadPoolExecutor(1) as pool,
    ):
        dying.answer()
        client = client_of(job, patient=True)
        client.join(torch.zeros(D), 0)
        moving = pool.submit(move, client, 5)
        until(lambda: not dying.runner.is_alive())
        with reaped([in_new_process(ServerInProcess, str(job.path))]):
            found = moving.result(30)
            numbers, w = (found, 0.0) if move is push else found
            assert numbers == [1, 2, 3, 4, 5]
            torch.testing.assert_close(client.peek() + w, torch.full((D,), 5.0))
            client.close()
    assert "request had been carried out" in caplog.text


def test_workers_log_wait_during_server_outage_and_then_continue(job, caplog, monkeypatch):
    monkeypatch.setattr("gosgd.gossip.communication.parameter_server.client._LOG_INTERVAL_S", 0.2)
    with reaped([in_new_process(ServerInProcess, str(job.path))]) as (server,):
        server.answer()
        worker = Pusher(str(job.path), 0, D)
        worker.push(3)
        server.signal(signal.SIGSTOP)
        with ThreadPoolExecutor(1) as pool:
            pushing = pool.submit(worker.push, 2)
            unanswered = r"worker 0: has waited \d+ s for the server to answer a 'flush' request"
            until(lambda: re.search(unanswered, caplog.text))
            assert not pushing.done()
            server.signal(signal.SIGCONT)
            assert pushing.result(20) == [4, 5]
            server.kill()
            pushing = pool.submit(worker.push, 2)
            until(lambda: re.search(r"worker 0: has waited \d+ s for the server\n", caplog.text))
            with reaped([in_new_process(ServerInProcess, str(job.path))]):
                assert pushing.result(20) == [6, 7]
                assert set(worker.peek().tolist()) == {7.0}
    assert "lost the connection to the parameter server during a 'flush' request; reconnecting" in caplog.text
    assert "the 'flush' request is sent again" in caplog.text


def test_interrupted_worker_can_read_central_weights_after_server_dies(job):
    stop = threading.Event()
    with reaped([in_new_process(ServerInProcess, str(job.path))]) as (server,):
        server.answer()
        client = client_of(job, patient=True)
        client.join(torch.zeros(D), 0, stop.is_set)
        assert client.flush(torch.full((D,), 3.0), 1.0) == 1
        server.kill()
    threading.Timer(0.2, stop.set).start()
    assert client.fetch() is None
    assert set(client.peek().tolist()) == {3.0}
    assert client.version == 1
    assert not client.leave()
    client.close()


def test_request_abandoned_by_interrupted_worker_is_still_applied(job):
    running, stop = ServerThread(job), threading.Event()
    client, other = client_of(job), client_of(job, 1)
    client.join(torch.zeros(D), 0, stop.is_set)
    other.join(torch.zeros(D), 0)
    push(client, 1)
    with running.server._lock:  # blocks the server, as long updates from other workers would
        stop.set()
        assert client.flush(torch.full((D,), 3.0), 1.0) is None
        assert set(client.peek().tolist()) == {1.0}
    until(lambda: other.peek() is not None and other.version == 2)
    assert set(other.peek().tolist()) == {4.0}
    client.close()
    other.close()
    running.end()


@pytest.mark.slow
def test_restarted_rank_0_recovers_central_weights_after_server_exit(job):
    def start() -> CentralClient:
        transport = SharedMemory(job, 0, VectorSpec(D))
        process = ServerProcess(
            job, ("-m", "gosgd.gossip.communication.parameter_server.server_process"), None, restarts=0
        )
        client = CentralClient(transport, D, LocalAddress(transport, process.alive))
        assert client.join(torch.zeros(D), 0)
        return client

    first = start()
    assert push(first, 2) == [1, 2]
    first.close()
    first._transport.close()
    until(lambda: (job.path / protocol.FINISHED_FILE).exists())
    until(lambda: not is_held(job.path / "central.lock"))
    second = start()
    assert set(second.buffer.tolist()) == {2.0}
    assert push(second, 1) == [3]
    assert second.leave()
    second.close()
    until(lambda: not is_held(job.path / "central.lock"))


def test_reply_timeout_after_interrupt_scales_with_model_size(job, monkeypatch):
    monkeypatch.setattr(
        "gosgd.gossip.communication.parameter_server.client._SERVER_BYTES_PER_S", D / 25, raising=False
    )  # 100 s for this model's 4 * D bytes
    running, stop = ServerThread(job), threading.Event()
    client = client_of(job)
    client.join(torch.zeros(D), 0, stop.is_set)
    with ThreadPoolExecutor(1) as pool:
        with running.server._lock:
            stop.set()
            pushing = pool.submit(push, client, 1)
            time.sleep(1.0)
        assert pushing.result(20) == [1]
    client.close()
    running.end()


def two_joined(directory):
    """Return the clients of two workers that have joined concurrently, as the server requires."""
    clients = client_of(directory), client_of(directory, 1)
    with ThreadPoolExecutor(2) as pool:
        assert all(pool.map(lambda one: one.join(torch.zeros(D), 0), clients))
    return clients


def test_repeated_leave_request_returns_same_result():
    directory = ShmDirectory.create(2, 2)
    running = ServerThread(directory, restarts=True)
    first, second = two_joined(directory)
    assert first.leave() is False
    assert second.leave() is True
    assert first.leave() is False
    assert second.leave() is True
    first.close()
    second.close()
    running.join()
    directory.remove()


@pytest.mark.parametrize("launcher", [False, True])
def test_shutdown_does_not_wait_for_worker_that_never_joined(launcher):
    directory = ShmDirectory.create(2, 2)
    running = ServerThread(directory, launcher, start_s=0.1)
    client = client_of(directory)
    assert client.join(torch.zeros(D), 0)
    if launcher:  # a launcher would restart the missing worker
        assert client.leave(only_last=True) is False
        directory.abandon_rank(1)
    assert client.leave() is True
    client.close()
    running.join()
    directory.remove()


def test_shutdown_does_not_wait_for_worker_that_left_while_disconnected():
    directory = ShmDirectory.create(2, 2)
    running = ServerThread(directory, restarts=True)
    first, second = two_joined(directory)
    second._transport.appear()
    second.close()
    assert first.leave(only_last=True) is False, "a lost worker is restarted"
    second._transport.words[control_block.STATE] = State.GONE
    until(lambda: first.leave(only_last=True))
    first.leave()
    first.close()
    running.join()
    directory.remove()
