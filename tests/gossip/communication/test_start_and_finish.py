"""Network traffic when a multi-host job starts, evaluates and finishes. The workers are threads."""

import contextlib
import io
import re
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.hosts import KEY, why_no_nixl
from support.remote_objects import PATIENCE_S, until
from torch import nn
from torch.distributed import HashStore

import gosgd
from gosgd.gossip.communication.membership.member import FinalModel
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports import transfer_progress
from gosgd.gossip.communication.transports.remote import multi_host, network_thread
from gosgd.gossip.communication.transports.remote.final_model_sharing import FinalModelSharing
from gosgd.gossip.communication.transports.remote.final_samples import FinalSamples
from gosgd.gossip.communication.transports.remote.nixl import Agent
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout
from gosgd.gossip.methods.p2p import leaving as p2p_leaving
from gosgd.gossip.runtime.job import Job

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())]
THREE_HOSTS = (0,), (1,), (2,)


@pytest.fixture
def downloads(monkeypatch):
    """Return a function that reports how many model copies each worker has downloaded since its last call."""
    read, sizes = Agent.read, []

    def counted(agent, name, destination, address, size, device):
        sizes.append((agent, size))
        return read(agent, name, destination, address, size, device)

    def take(workers):
        counts = [sum(size for agent, size in sizes if agent is worker.transport._agent) for worker in workers]
        sizes.clear()
        return [count / workers[0].flat.vector.nbytes for count in counts]

    monkeypatch.setattr(Agent, "read", counted)
    return take


@pytest.fixture
def build(monkeypatch):
    """Yield a function that builds a job's workers, with identical weights, from the list of ranks on each host."""
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    with contextlib.ExitStack() as stack:

        def build_workers(layout, method="gosgd", dtype=None, **options):
            store, count, workers = HashStore(), sum(map(len, layout)), []
            for ranks in layout:
                directory = ShmDirectory.create(count, count)
                stack.callback(directory.remove)
                for local_rank, rank in enumerate(ranks):
                    hosts = Hosts(store, KEY, "job", layout, ranks)
                    job = Job(rank, count, local_rank, directory, supervised=True, hosts=hosts)
                    torch.manual_seed(0)
                    model = nn.Linear(320, 320, bias=False, dtype=dtype)
                    workers.append(gosgd.build(method, model, job=job, **options))
                    stack.callback(workers[-1].abandon)
                    workers[-1].snapshots.publish_regularly(False)
            return workers

        yield build_workers


def together(workers, call):
    with ThreadPoolExecutor(len(workers)) as pool:
        return [*pool.map(call, workers)]


def start(workers):
    deadline = time.monotonic() + PATIENCE_S
    together(workers, lambda worker: worker.start(0, lambda: time.monotonic() > deadline))


def close(worker):
    with contextlib.suppress(MemoryError), worker:
        return worker.close()


def randomize(workers):
    return torch.stack([worker.flat.vector.normal_() for worker in workers])


@pytest.mark.parametrize("method", ["gosgd", "async_diloco", "p2p"])
@pytest.mark.in_ci("gosgd")
def test_only_hosts_with_other_weights_download_those_of_worker_0(build, downloads, method):
    workers = build(((0,), (1, 2), (3,)), method)
    expected = workers[0].flat.vector.clone()
    for worker in workers[2:]:
        worker.flat.vector[:2] = expected[:2].flip(0)
    start(workers)
    assert downloads(workers) == pytest.approx([0, 0, 0, 1], abs=0.02)
    assert all(torch.equal(worker.flat.vector, expected) for worker in workers)


def test_the_others_start_if_the_host_of_worker_0_fails_first(build, monkeypatch):
    first, *others = workers = build(THREE_HOSTS, start_timeout_s=1e6)
    expected = randomize(workers)[1]
    for worker in workers:
        worker.transport.appear()
    until(lambda: all(worker.transport.generations() == [1, 1, 1] for worker in workers))
    monkeypatch.setattr(first.transport._network, "_send_final_state", lambda: None)  # a failed host sends no notice
    first.transport._network.stop()
    monkeypatch.setattr(network_thread, "SILENCE_S", 3.0)
    monkeypatch.setattr(multi_host, "ABSENCE_TIMEOUT_S", 3.0)
    start(others)
    assert all(torch.equal(worker.flat.vector, expected) for worker in others)


@pytest.mark.parametrize("method", ["gosgd", "p2p"])
@pytest.mark.in_ci("gosgd")
def test_the_final_average_takes_one_copy_per_link(build, downloads, method):
    workers = build(((0,), (1, 2), (3, 4)), method)
    start(workers)
    expected = randomize(workers).mean(0)
    assert together(workers, lambda worker: worker.departure.leave()) == [True, False, False, False, False]
    torch.testing.assert_close(workers[0].flat.vector, expected)
    assert downloads(workers) == pytest.approx([1, 0, 1, 0, 0], abs=0.01)
    assert not workers[0].missing_workers


@pytest.mark.parametrize(("method", "stay"), [("gosgd", True), ("p2p", False)], ids=["chain", "collector"])
def test_the_final_average_of_bfloat16_weights_is_rounded_once(build, monkeypatch, method, stay):
    monkeypatch.setattr(p2p_leaving, "_JOINT_STOP_S", PATIENCE_S)
    workers = build(((0, 1), (2, 3, 4)), method, dtype=torch.bfloat16)
    start(workers)
    until(lambda: [worker.answer() or len(worker.queue.peers) for worker in workers] == [4] * 5)
    expected = randomize(workers).double().mean(0)
    assert together(workers, lambda worker: worker.close(stay=stay)) == [True, False, False, False, False]
    torch.testing.assert_close(workers[0].flat.vector.double(), expected, rtol=2**-8, atol=1e-6)
    assert not workers[0].missing_workers


@pytest.mark.parametrize("method", ["gosgd", "p2p", "async_diloco"])
@pytest.mark.in_ci("gosgd", "async_diloco")
def test_the_deadline_cancels_the_final_average(build, monkeypatch, method):
    workers = build(((0,), (1,)), method)
    start(workers)
    until(lambda: [worker.answer() or len(worker.queue.peers) for worker in workers] == [1, 1])
    monkeypatch.setattr(workers[0].transport._fetcher, "fetch", lambda remote: False)  # no weights arrive
    for worker in workers:
        worker.transport.deadline.has_checkpoints = True
    with ThreadPoolExecutor(2) as pool:
        outcomes = [pool.submit(worker.close, 1e6) for worker in workers]
        until(lambda: all(peer.status.finished for worker in workers for peer in worker.transport.remotes()))
        for worker in workers:
            worker.transport.deadline.limit(0.2)
    for rank, outcome in enumerate(outcomes):
        assert not outcome.result() or workers[rank].missing_workers == [1 - rank]


def test_only_transfers_between_workers_count_as_progress(build, monkeypatch):
    sender, receiver = workers = build(((0,), (1,)), rho=0.0)
    start(workers)
    monkeypatch.setattr(transfer_progress, "_SAMPLE_INTERVAL_S", 0.0)
    monkeypatch.setattr(transfer_progress, "_MIN_BYTES_PER_S", 0)
    meter, timeout = transfer_progress.TrafficMeter(), TransferTimeout(sender.transport, 1e6)

    def is_extended():
        timeout._end = 0.0
        return not timeout.has_expired()

    is_extended()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as download,
        server.accept()[0] as source,
    ):
        for _ in range(100):
            source.sendall(bytes(10_000))
            download.recv(10_000, socket.MSG_WAITALL)
        assert meter.total_bytes() < 100_000
        assert not is_extended()
    sender.transport.offer("weights", torch.ones(250_000))
    until(receiver.transport.fetch("weights", torch.zeros(250_000)).is_set)
    until(is_extended)
    assert meter.received_bytes() > 1e6


def test_the_final_average_respects_masses_and_messages_in_flight(build):
    workers = build(THREE_HOSTS, blocks=3, rho=0.0)
    start(workers)
    expected = randomize(workers).mean(0)
    for block, worker in enumerate(workers):
        queue, algorithm = worker.queue, worker.algorithm
        until(lambda worker=worker: worker.receive() or worker.queue.available(0))
        assert algorithm.push(queue.available(0)[0], algorithm.masses[block] // (block + 1), 0, block)
    assert together(workers, lambda worker: worker.departure.leave()) == [True, False, False]
    torch.testing.assert_close(workers[0].flat.vector, expected)
    ledger = audit(workers[0].transport, 3)
    assert (sum(ledger.held.values()), ledger.lost, ledger.balanced) == (TOTAL_MASS + ledger.minted, 0, True)


@pytest.mark.parametrize("victim", range(3))
@pytest.mark.parametrize("method", ["gosgd", "p2p"])
@pytest.mark.in_ci("gosgd-0", "gosgd-1")
def test_a_failure_during_the_final_average_gives_the_survivors_mean(build, monkeypatch, caplog, method, victim):
    workers = build(THREE_HOSTS, method)
    start(workers)
    weights = randomize(workers)

    def fail_halfway(successor):
        if (count := workers[victim].status.averaged_elements) > weights.shape[1] / 2:
            until(lambda: workers[0].status.averaged_elements == count)
            raise MemoryError

    monkeypatch.setattr(workers[victim].transport, "send_status", fail_halfway)
    (holder,) = (worker for worker, is_last in zip(workers, together(workers, close), strict=True) if is_last)
    expected = weights[[rank for rank in range(3) if rank != victim]].mean(0)
    assert holder.missing_workers == [victim]
    assert f"lacks the last weights of workers [{victim}]" in caplog.text
    torch.testing.assert_close(holder.flat.vector, expected)


@pytest.mark.parametrize("method", ["gosgd", "p2p"])
@pytest.mark.in_ci("gosgd")
def test_a_worker_that_gives_up_just_before_the_commit_holds_no_second_final_model(build, monkeypatch, method):
    root, _, impatient = workers = build(THREE_HOSTS, method)
    start(workers)
    expected = randomize(workers).mean(0)

    def has_expired(timeout, *progress, **readers):
        is_waiting = timeout._transport is impatient.transport and not impatient.status.has_left_chain
        return is_waiting and root.status.averaged_elements == len(expected)

    def hesitate(successor):
        until(lambda: root.status.averaged_elements < len(expected) or impatient.status.has_left_chain)

    monkeypatch.setattr(TransferTimeout, "has_expired", has_expired)
    monkeypatch.setattr(root.transport, "send_status", hesitate)
    assert together(workers, close) == [True, False, False]
    torch.testing.assert_close(root.flat.vector, expected)


def request_final_model(workers):
    sharings = {worker: FinalModelSharing(worker.transport, worker.flat.vector, lambda: False) for worker in workers}
    for sharing in sharings.values():
        sharing.request()
    until(lambda: all(peer.status.final_model for worker in workers for peer in worker.transport.remotes()))
    return sharings


@pytest.mark.parametrize("victim", [None, 1])
def test_the_hosts_of_an_elastic_job_relay_the_final_model(build, monkeypatch, victim):
    workers = build(((0,), (1,), (2,), (3,)))
    start(workers)
    expected = randomize(workers)[0]
    sharings = request_final_model(workers)
    fetch, pieces = multi_host.MultiHost.fetch, Counter()

    def counted(transport, name, tensor, source, span):
        rank = transport.me.rank
        if rank == victim and span.start > len(tensor) / 2:
            raise MemoryError
        if span.start:
            pieces[source.rank, rank] += 1
        else:  # the first piece may be requested before the relays are known
            until(lambda: sum("final model" in name for _, name in transport.remote_offers()) >= 3)
        return fetch(transport, name, tensor, source, span)

    def share(worker):
        try:
            return sharings[worker].share(worker is workers[0], PATIENCE_S)
        except MemoryError:
            worker.abandon()

    monkeypatch.setattr(multi_host.MultiHost, "fetch", counted)
    holders = [worker for worker, holds in zip(workers, together(workers, share), strict=True) if holds]
    assert len(holders) == 4 - bool(victim)
    assert all(torch.equal(worker.flat.vector, expected) for worker in holders)
    assert victim or pieces == {(0, 1): 6, (1, 2): 6, (2, 3): 6}


def test_a_finished_relay_stays_the_source_if_its_status_overtakes_its_offer(build, monkeypatch):
    root, relay, follower = workers = build(THREE_HOSTS)
    start(workers)
    expected = randomize(workers)[0]
    sharings = request_final_model(workers)
    offer, fetch, sources = relay.transport.offer, follower.transport.fetch, set()

    def offer_only_pieces(name, tensor):
        if name.startswith("part of"):
            offer(name, tensor)

    def recorded(name, tensor, source, span):
        sources.add(source.rank)
        return fetch(name, tensor, source, span)

    monkeypatch.setattr(relay.transport, "offer", offer_only_pieces)
    monkeypatch.setattr(follower.transport, "fetch", recorded)
    assert sharings[root].share(True, PATIENCE_S)
    assert sharings[relay].share(False, PATIENCE_S)
    until(lambda: follower.transport.status_of(relay.transport.me).final_model == FinalModel.HELD)
    assert sharings[follower].share(False, PATIENCE_S)
    assert torch.equal(follower.flat.vector, expected)
    assert sources == {1}


def test_the_last_updates_of_async_diloco_show_their_progress(build, monkeypatch):
    *early, late = workers = build(THREE_HOSTS, "async_diloco")
    start(workers)
    until(lambda: [worker.answer() or len(worker.queue.peers) for worker in workers] == [2, 2, 2])
    monkeypatch.setattr(transfer_progress, "_PROGRESS_INTERVAL_S", 0.0)
    with contextlib.redirect_stderr(io.StringIO()) as output, ThreadPoolExecutor(2) as pool:
        outcomes = pool.map(close, early)
        # One of the two peers reads 26 kB of updates. The total varies, as timing affects the number of control
        # records.
        until(lambda: re.search(r"the last updates: \d\d\S* kB of \d\d\S* kB, \d+ s left", output.getvalue()))
        assert [close(late), *outcomes] == [False, True, False]


def test_the_final_consensus_error_is_estimated_from_samples(build, downloads):
    workers = build(((0, 1), (2,)))
    start(workers)
    weights = randomize(workers)
    samples = [FinalSamples(worker.transport, worker.flat, lambda: False) for worker in workers]
    together(workers, lambda worker: worker.departure.leave())
    downloads(workers)
    error, _ = samples[0].estimate_error([worker.me for worker in workers])
    assert error == pytest.approx(float((weights - weights.mean(0)).square().sum()), rel=0.03)
    assert sum(downloads(workers)) < 0.2


def test_snapshots_are_downloaded_only_for_evaluations_that_fit_the_link(build, downloads):
    here, there = workers = build(((0,), (1,)), rho=0.0)
    start(workers)

    def publish(step):
        for worker in workers:
            worker.publishing.publish(step, step, ())
        until(lambda: here.transport.published_step(there.me) == step)

    def evaluate(step, bytes_per_s):
        publish(step)  # before setting the bandwidth, or a faster link would fetch the previously skipped snapshot
        here.publishing.budget.record_probe(bytes_per_s, 1.0)
        here.publishing.plan_downloads(step)
        until(lambda: here.snapshots.all_published(step))
        return here.snapshots.consensus().steps

    assert evaluate(10, bytes_per_s=1e9) == [10, 10]
    publish(15)  # published for a checkpoint, not an evaluation
    assert evaluate(20, bytes_per_s=100) == [20]
    assert here.publishing.lacks_workers()
    assert evaluate(30, bytes_per_s=1e9) == [30, 30]
    assert downloads(workers) == pytest.approx([2, 0], abs=0.05)
