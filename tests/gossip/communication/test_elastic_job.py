"""Hosts join and leave a running job: they adopt its global step and leak no resources."""

import gc
from pathlib import Path

import pytest
import torch
from support.elastic_job import elastic_job
from support.hosts import stand_still, why_no_nixl
from support.remote_objects import until
from torch.distributed import HashStore

from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.member import StopReason, WorkerId
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.transports.base import ReplacedError
from gosgd.utils.errors import UserError

pytestmark = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())

REMOTE = "gosgd.gossip.communication.transports.remote"


@pytest.fixture(autouse=True)
def prompt_updates(monkeypatch):
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    for name in (
        "_IDLE_UPDATE_INTERVAL_S",
        "_TRAINING_UPDATE_INTERVAL_S",
        "_EXIT_CHECK_INTERVAL_S",
        "_HISTORY_INTERVAL_S",
    ):
        monkeypatch.setattr(f"{REMOTE}.network_thread.{name}", 0.05)
    monkeypatch.setattr(f"{REMOTE}.multi_host.ABSENCE_TIMEOUT_S", 0.5)
    monkeypatch.setattr(f"{REMOTE}.host_joining.ABSENCE_TIMEOUT_S", 0.5)


@pytest.mark.slow
def test_new_host_gets_global_step_after_all_initial_workers_left():
    with elastic_job(founders=2, capacity=6) as job:
        founders = job.start("A", 0, 1)
        job.train(10)
        (second,) = job.start("B", 2)
        assert second.counter.job_step == 10
        job.train(10)
        job.lose(*founders)
        job.train(10)
        (third,) = job.start("C", 3)
        assert third.counter.total_steps() == second.counter.total_steps() == 60
        assert third.view.has_begun()
        job.leave(second)
        (moved,) = job.start("D", 0)
        assert moved.me == WorkerId(0, 1)
        assert moved.counter.total_steps() == 60
        assert torch.equal(moved.flat.vector, third.flat.vector)
        until(lambda: JobHistory.read(job.directories["D"]).steps == 60)


def test_joining_from_checkpoint_does_not_double_count_steps():
    with elastic_job(founders=1, capacity=2) as job:
        (first,) = job.start("A", 0)
        job.train(10)
        second = job.build("B", 1)
        second.load_state_dict(first.state_dict())
        job.wait(job.begin(second.start, 10, job.ended.is_set))
        assert (first.counter.job_step, second.counter.job_step) == (10, 10)


def test_restarted_worker_finds_other_hosts_after_rendezvous_store_is_lost():
    with elastic_job(founders=1, capacity=2) as job:
        (first,) = job.start("A", 0)
        (second,) = job.start("B", 1)
        job.train(5)
        job.lose(second)
        job.store = HashStore()
        job.store.add("job/lives/1", 1)
        (again,) = job.start("B", 1)
        assert again.counter.total_steps() == first.counter.total_steps() == 10


def footprint(job, worker):
    gc.collect()  # departed workers also ran in this process
    transport = worker.transport
    return {
        "open files": len([*Path("/proc/self/fd").iterdir()]),
        "files": sum(len([*directory.path.iterdir()]) for directory in job.directories.values()),
        "members": len(transport.all_words()),
        "remote members": len(transport._network.members),
        "probes": len(transport._lock_probes),
    }


@pytest.mark.slow
def test_repeated_joins_and_leaves_leak_no_resources():
    with elastic_job(founders=1, capacity=3) as job:
        (first,) = job.start("A", 0)

        def visit():
            visitors = [*job.start("A", 1), *job.start("B", 2)]
            job.train(2)
            for visitor in visitors:
                visitor.snapshots.publish()
            job.leave(*visitors)
            until(lambda: job.answer() or not first.queue.peers)

        for _ in range(3):
            visit()
        before = footprint(job, first)
        for _ in range(3):
            visit()
        # A message buffer may be added at any time, but a leak would add at least one resource in each of the 3 visits.
        until(lambda: job.answer() or all(count < before[name] + 3 for name, count in footprint(job, first).items()))
        assert first.counter.total_steps() == 6 * 3 * 2


def test_reconnecting_worker_raises_if_its_rank_was_reassigned(monkeypatch):
    monkeypatch.setattr(f"{REMOTE}.network_thread.SILENCE_S", 0.5)
    with elastic_job(founders=1, capacity=2) as job:
        (first,) = job.start("A", 0)
        (absent,) = job.start("B", 1)
        with stand_still(absent.transport):
            job.workers.remove(absent)
            job.start("C", 1)
            for _ in range(50):
                absent.step()
        with pytest.raises(ReplacedError, match="the job has given its rank to another worker"):
            until(absent.answer)
        assert first.counter.total_steps() == 0, "no weights of the job contain the steps that it has made alone"


def test_new_host_raises_if_no_peer_can_send_weights(monkeypatch):
    monkeypatch.setattr(f"{REMOTE}.host_joining._JOIN_S", 0.2)
    with elastic_job(founders=1, capacity=2) as job:
        job.lose(*job.start("A", 0))
        with pytest.raises(UserError, match=r"got no answer from workers \[0\]"):
            job.build("B", 1).start()


def test_join_raises_if_last_worker_with_weights_fails_meanwhile(monkeypatch):
    monkeypatch.setattr(f"{REMOTE}.network_thread.SILENCE_S", 0.2)
    monkeypatch.setattr("gosgd.gossip.methods.peer_exchange._RESTART_TIMEOUT_S", 0.1)
    with elastic_job(founders=1, capacity=2) as job:
        (first,) = job.start("A", 0)
        second = job.build("B", 1)
        joining = job.begin(second.start, 0, job.ended.is_set)
        until(lambda: second.view.has_joined(0))
        job.lose(first)
        with pytest.raises(UserError, match="no reachable worker"):
            job.wait(joining)


def test_message_received_from_failed_host_is_consumed_to_free_its_buffer(monkeypatch):
    monkeypatch.setattr(f"{REMOTE}.network_thread.SILENCE_S", 0.5)
    with elastic_job(founders=1, capacity=2) as job:
        (first,) = job.start("A", 0)
        (second,) = job.start("B", 1)
        (peer,) = second.queue.peers
        received = first.queue.counters.received
        until(lambda: second.algorithm.push(peer, 1, step=1))
        mailboxes = first.queue.peers[0].mailboxes
        until(lambda: mailboxes.announcement(0, 0).sequence == peer.pending[0].id.sequence)
        job.lose(second)
        until(lambda: not first.transport.reachable(second.me))
        first.answer()
        assert first.queue.counters.received > received


def ledger_of(worker):
    assert worker.transport.auditable()
    return audit(worker.transport, worker.job.directory.founders)


@pytest.mark.slow
def test_each_host_ends_with_consensus_model_and_all_push_sum_mass_accounted_for():
    with elastic_job(founders=2, capacity=6, rho=0.0) as job:
        lost = job.start("A", 0, 1)
        workers = [*job.start("B", 2, 3), *job.start("C", 4, 5)]
        job.train(3)
        job.lose(*lost)
        assert [worker.evaluates() for worker in workers] == [True, False, True, False]
        holds = job.finish()
        assert (sum(holds[:2]), sum(holds[2:])) == (1, 1)
        holders = [worker for worker in workers if worker.holds_consensus]
        assert torch.equal(holders[0].flat.vector, holders[1].flat.vector)
        for holder in holders:
            assert set(holder.missing_workers) <= {0, 1}
            ledger = ledger_of(holder)
            assert ledger.balanced
            assert sum(ledger.held.values()) == max(worker.mass for worker in workers)
            assert 0 < ledger.lost < TOTAL_MASS


def test_departed_worker_sees_that_sender_reclaimed_unread_message():
    """The departed worker may still receive the final model, in which case it writes the mass ledger."""
    with elastic_job(founders=1, capacity=2, rho=0.0) as job:
        (first,) = job.start("A", 0)
        (second,) = job.start("B", 1)
        until(
            lambda: job.answer() or (first.queue.has_read(first.queue.peers[0]) and not second.queue.peers[0].pending)
        )
        assert second.algorithm.push(second.queue.peers[0], 1, step=0)

        def announced():
            return first.queue.peers[0].mailboxes.announcement(0, 0)

        until(lambda: announced().outstanding and not second.queue.has_read(second.queue.peers[0]))
        first.status.become_gone()
        until(lambda: second.answer() or second.queue.counters.returned)
        until(lambda: announced().is_reclaimed)


@pytest.mark.slow
def test_hosts_agree_on_final_model_when_last_active_worker_fails():
    with elastic_job(founders=1, capacity=3) as job:
        (last,) = job.start("A", 0)
        others = [*job.start("B", 1), *job.start("C", 2)]
        job.train(3)
        last.status.set_stop_reason(StopReason.ALL_STEPS_DONE)
        last.status.withdraw_from_chain()  # otherwise the other workers wait for it until they time out
        job.workers = [last]
        leaving = [job.begin(worker.departure.leave) for worker in others]
        until(lambda: job.answer() or all(worker.status.gone for worker in others))
        job.lose(last)
        assert job.wait(*leaving) == [True, True]
        assert torch.equal(others[0].flat.vector, others[1].flat.vector)


@pytest.mark.slow
def test_new_host_downloads_weights_once_for_all_its_workers():
    with elastic_job(founders=2, capacity=5, blocks=8, rho=0.0) as job:
        founders = [*map(job.build, "AB", range(2))]
        job.wait(*[job.begin(founder.start) for founder in founders])
        new = [job.build("C", rank) for rank in (2, 3, 4)]
        joining = [job.begin(worker.start, 0, job.ended.is_set) for worker in new]
        until(lambda: all(worker.view.has_joined(rank) for worker in new for rank in range(5)))
        until(lambda: sum(worker.status.bootstrap_peer is not None for worker in new) == 1)
        until(lambda: sum(one.status.bootstrap_peer is not None for one in founders[0].transport.remotes()) == 1)
        until(lambda: sum(one.status.bootstrap_peer is not None for one in founders[1].transport.remotes()) == 1)
        until(lambda: max(founder.transport.slots() for founder in founders) >= 8)

        def all_joined():
            for worker in (*founders, *(one for one, call in zip(new, joining, strict=True) if call.done())):
                worker.step()
            return all(call.done() for call in joining)

        until(all_joined)
        assert sum(sum(founder.queue._sequence_numbers) for founder in founders) == 8
        assert all(torch.equal(worker.flat.vector, founders[0].flat.vector) for worker in new)


def listening_addresses():
    """Return the addresses on which this process accepts TCP connections."""
    links = [path.resolve().name for path in Path("/proc/self/fd").iterdir()]
    rows = [line.split() for name in ("tcp", "tcp6") for line in Path("/proc/self/net", name).read_text().splitlines()]
    return {row[1] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in links}


def test_a_worker_listens_only_on_the_interface_of_the_job(monkeypatch):
    monkeypatch.delenv("UCX_NET_DEVICES")
    before = listening_addresses()
    with elastic_job(founders=1, capacity=2) as job:
        job.start("A", 0)
        assert {address.partition(":")[0] for address in listening_addresses() - before} == {"0100007F"}
