"""Parameter server: worker admission, requests, metrics and snapshots."""

import logging
import os
import re
import resource
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Client

import pytest
import torch
from support.fixtures import job_in_shared_memory  # noqa: F401 (the fixture `job`)
from support.remote_objects import PATIENCE_S, fill_descriptor_gaps, in_new_process, reaped, until
from support.servers import D, ServerInProcess, ServerThread, client_of, push

from gosgd.gossip.communication.membership.liveness_locks import unlock
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.gossip.communication.parameter_server.central_variable import CentralVariable, Snapshot
from gosgd.gossip.communication.parameter_server.server_process import serve
from gosgd.gossip.communication.parameter_server.server_protocol import ServerLostError


def created(folder, values: list[float], parameters: int = D, version: int = 0) -> CentralVariable:
    """Create a central variable that is backed by a file in `folder`."""
    start = Snapshot(torch.tensor(values), min(parameters, len(values)), version, 0)
    return CentralVariable.create(folder / "w.variable", start, ranks=3)


def test_easgd_update_uses_old_worker_and_central_weights_and_increments_version(tmp_path):
    variable, buffer = created(tmp_path, [1.0, 2.0], version=4), torch.tensor([3.0, 2.0])
    assert variable.elastic(buffer, 0.25, rank=0, request=1) == 1
    assert (buffer.tolist(), variable.vector.tolist()) == ([2.0, 0.0], [1.5, 2.0])
    assert (variable.moves, variable.version) == (1, 5)


def test_uncommitted_update_leaves_central_weights_unchanged(tmp_path):
    """If the server is killed at any time before it commits an update, the central weights are unchanged."""
    variable = created(tmp_path, [1.0, 2.0, 3.0])
    variable.flush(torch.ones(3), 0.5, rank=1, request=7)
    variable._next_vector.fill_(float("nan"))
    variable = CentralVariable.open(tmp_path / "w.variable", ranks=3)
    assert variable.vector.tolist() == [2.0, 3.0, 4.0]
    assert (variable.moves, variable.last(1), variable.last(0)) == (1, (7, 1), (0, 0))
    variable.fetch(torch.empty(3), rank=0, request=3)
    assert variable.vector.tolist() == [2.0, 3.0, 4.0], "a fetch keeps the vector and counts as a move"
    assert (variable.moves, variable.last(1), variable.last(0)) == (2, (7, 1), (3, 2))


def test_metrics_include_request_rates_and_worker_wait_times(job):
    running = ServerThread(job)
    client = client_of(job)
    client.join(torch.zeros(D), 0)
    push(client, 5)
    client.close()
    running.join()
    (figures,) = running.figures
    assert set(figures["per_second"]) == {"flush"}
    assert 0 <= figures["waiting_s"]["0"]["mean"] <= figures["waiting_s"]["0"]["max"] < 5
    assert 0 <= figures["busy"] <= 1
    assert (figures["version"], figures["workers"]) == (5, 0)


def test_server_rejects_unauthenticated_clients_and_survives_garbage(job, caplog):
    running = ServerThread(job)
    where = str(job.path / protocol.SOCKET_FILE)
    client = client_of(job)
    assert client.join(torch.zeros(D), 0)
    http, short, answer = b"GET / HTTP/1.1\r\n\r\n", b"\x00\x00\x00\x02{}", b"\x00\x00\x00\x10" + bytes(16)
    for noise in (http, short, answer, b"\xff" * 70_000):
        with Client(where, family="AF_UNIX") as stranger, pytest.raises((EOFError, OSError)):
            assert stranger.recv_bytes().startswith(b"#CHALLENGE#")
            os.write(stranger.fileno(), noise)
            assert stranger.recv_bytes() == b"#FAILURE#"
            stranger.recv_bytes()
    assert "rejected a connection without the key of this job" in caplog.text
    with socket.socket(socket.AF_UNIX) as silent:
        silent.connect(where)
        assert push(client, 1) == [1]
    assert (job.path / protocol.KEY_FILE).stat().st_mode & 0o77 == 0
    assert (job.path / protocol.SOCKET_FILE).stat().st_mode & 0o77 == 0
    client.close()
    running.join()


def test_worker_with_mismatched_model_is_rejected(job):
    running = ServerThread(job)
    first, second = client_of(job), client_of(job, 1, fingerprint=5)
    first.join(torch.zeros(D), 0)
    with pytest.raises(ValueError, match="got a different model on worker 1, expected the same model on every worker"):
        second.join(torch.zeros(D), 0)
    second.close()
    first.close()
    running.join()


@pytest.mark.parametrize(("dimension", "fingerprint"), [(D, 5), (2 * D, 0)], ids=["edited", "larger"])
def test_restarted_server_rejects_mismatched_model_and_keeps_serving(job, dimension, fingerprint):
    with reaped([in_new_process(ServerInProcess, str(job.path))]) as (server,):
        server.answer()
        first = client_of(job, patient=True)
        first.join(torch.zeros(D), 0)
        push(first, 3)
    running = ServerThread(job)
    other = client_of(job, 1, dimension, fingerprint)
    with pytest.raises(ValueError, match="got a different model on worker 1, expected the same model on every worker"):
        other.join(torch.zeros(dimension), 0)
    other.close()
    assert push(first, 2) == [4, 5]
    first.close()
    running.end()


class LimitedServer(ServerInProcess):
    """A parameter server with a low open-file limit."""

    used = 0

    def limit(self, more: int) -> None:
        """Set the open-file limit to `more` above the number of files that were open at the first call."""
        self.used = self.used or fill_descriptor_gaps()
        resource.setrlimit(resource.RLIMIT_NOFILE, (self.used + more, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def test_workers_can_connect_again_after_the_server_had_too_many_open_files(job):
    with reaped([in_new_process(LimitedServer, str(job.path))]) as (server,), ThreadPoolExecutor(1) as pool:
        server.answer()
        first, second = client_of(job), client_of(job, 1)
        first.join(torch.zeros(D), 0)
        server.ask("limit", 0)
        joining = pool.submit(second.join, torch.zeros(D), 0)
        time.sleep(1.0)
        assert not joining.done()
        assert push(first, 1) == [1]
        server.ask("limit", 100)
        assert joining.result(30)
        assert push(second, 1) == [2]


def test_startup_wait_times_out_and_logs_missing_workers(caplog, monkeypatch):
    monkeypatch.setattr("gosgd.gossip.communication.parameter_server.client._LOG_INTERVAL_S", 0.1)
    job = ShmDirectory.create(2, 2)
    running = ServerThread(job, start_s=PATIENCE_S)
    client = client_of(job)
    with caplog.at_level(logging.WARNING), ThreadPoolExecutor(1) as pool:
        joining = pool.submit(client.join, torch.ones(D), 0)
        until(lambda: len(re.findall(r"worker 0: has waited \d+ s for the other workers to start", caplog.text)) > 2)
        assert not joining.done()
        running.server._deadline -= PATIENCE_S
        assert joining.result(60)
    assert "starting without workers [1]" in caplog.text
    assert client.waited_s == 0, "this was no answer time of the server"
    client.close()
    running.end()
    job.remove()


def test_join_returns_false_when_interrupted(job):
    assert client_of(job).join(torch.zeros(D), 0, lambda: True) is False
    job2 = ShmDirectory.create(2, 2)
    running = ServerThread(job2)
    waiting, deadline = client_of(job2), time.monotonic() + 0.3
    assert waiting.join(torch.zeros(D), 0, lambda: time.monotonic() > deadline) is False
    waiting.close()
    running.end()
    job2.remove()


def test_join_raises_after_all_workers_have_left(job):
    running = ServerThread(job)
    client = client_of(job)
    client.join(torch.zeros(D), 0)
    assert client.leave()
    client.close()
    running.join()
    with pytest.raises(ServerLostError, match="there is nothing left to join"):
        client_of(job, 1).join(torch.zeros(D), 0)


def test_server_thread_count_equals_cpus_not_used_by_workers(job, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8))
    (job.path / protocol.FINISHED_FILE).touch()  # makes the server exit immediately
    before = torch.get_num_threads()
    try:
        serve(str(job.path), supervised=True)
        assert torch.get_num_threads() == 4
    finally:
        torch.set_num_threads(before)
        unlock(job.path / "central.lock")


def test_too_long_socket_path_is_rejected(tmp_path):
    with pytest.raises(ValueError, match=r"sockets would have paths of \d+ bytes, expected at most 107"):
        protocol.check_socket_path(tmp_path / ("x" * 80))
    protocol.check_socket_path(tmp_path.parent.parent)


def test_newest_snapshot_is_kept_when_clock_goes_backwards(tmp_path):
    variable = created(tmp_path, [0.0])
    for request in range(1, 7):
        variable.elastic(torch.ones(1), 0.5, rank=0, request=request)
        (tmp_path / ".version-7.safetensors.123").touch()  # left by a server that was killed while writing
        snapshots.write(tmp_path, variable.snapshot())
        assert not [*tmp_path.glob(".version-*")]
        for path in tmp_path.glob("*.safetensors"):
            ahead = time.time() + 3600 - variable.version  # as if written before the clock was set back by an hour
            os.utime(path, (ahead, ahead))
        found = sorted(path.name for path in tmp_path.glob("*.safetensors"))
        assert found[-1] == f"version-{variable.version:012d}.safetensors"
        assert len(found) <= snapshots.MAX_SNAPSHOTS


def test_a_worker_can_join_while_a_snapshot_is_written(job, tmp_path, monkeypatch):
    begun, may_end = threading.Event(), threading.Event()
    monkeypatch.setattr(snapshots, "write", lambda folder, snapshot: begun.set() or may_end.wait(60))
    running = ServerThread(job, folder=tmp_path)
    first, second = client_of(job, snapshot_s=0.05), client_of(job, 1)
    first.join(torch.zeros(D), 0)
    push(first, 1)
    assert begun.wait(60)
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(second.join, torch.zeros(D), 0)
        try:
            assert joining.result(20)
        finally:
            may_end.set()
    first.close()
    second.close()
    running.end()


def test_the_next_job_starts_with_the_newest_undamaged_snapshot(job, tmp_path, caplog):
    running = ServerThread(job, folder=tmp_path)
    client = client_of(job, snapshot_s=0.05)
    client.join(torch.zeros(D), 0)
    for turn in (1, 2, 3):
        push(client, 1)
        until(lambda turn=turn: (tmp_path / f"version-{turn:012d}.safetensors").exists())
    push(client, 1)
    assert client.leave()
    client.close()
    running.join()
    assert sorted(path.name[-13:] for path in tmp_path.iterdir()) == ["3.safetensors", "4.safetensors"]
    last = tmp_path / "version-000000000004.safetensors"
    whole = last.read_bytes()
    assert set(snapshots.load_newest(tmp_path, D, 0).vector.tolist()) == {4.0}
    for damaged in (whole[:-10], whole[:-1] + bytes([whole[-1] ^ 1]), b"", b"\xff" * 3000):
        last.write_bytes(damaged)
        found = snapshots.load_newest(tmp_path, D, 0)
        assert (found.version, set(found.vector.tolist()), len(found.vector)) == (3, {3.0}, D)
    assert f"snapshot {last} is skipped: its checksum is wrong" in caplog.text
    assert snapshots.load_newest(tmp_path, D, 1) is None, "another model"
    for version, expected in ((2, 3.0), (9, 7.0)):
        following = ShmDirectory.create(1, 1)
        running = ServerThread(following, folder=tmp_path)
        client = client_of(following)
        client.join(torch.full((D,), 7.0), version)
        assert set(client.peek().tolist()) == {expected}
        assert client.version == max(version, 3)
        client.close()
        running.join()
        following.remove()
