"""Workers on two hosts: memory, sockets and control blocks when the peer stalls, exits or restarts."""

import contextlib
import itertools
import os
import re
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from support.hosts import KEY, alone, stand_still, why_no_nixl
from support.remote_objects import PATIENCE_S, until
from support.two_hosts import D, announce, carry, meet, shown, two_hosts, vector
from torch import nn
from torch.distributed import HashStore

import gosgd
from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import MailboxLayout, State, WorkerId
from gosgd.gossip.communication.membership.published_weights import Publisher
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.remote import multi_host, network_thread
from gosgd.gossip.communication.transports.remote.connection import Connection
from gosgd.gossip.communication.transports.remote.host_joining import MultiHostJoinPolicy
from gosgd.gossip.communication.transports.remote.nixl import Agent, LinkError
from gosgd.gossip.communication.transports.remote.remote_member import RemoteControlBlock, RemotePeer
from gosgd.gossip.communication.transports.remote.state_updates import StateUpdate, control_words_for_peer
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.startup import broadcast_initial_weights

pytestmark = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())


@pytest.fixture
def hosts(monkeypatch):
    """Yield a function that creates the transport of a worker in a two-host job."""
    monkeypatch.setenv("UCX_TLS", "tcp")
    with two_hosts() as enter:
        yield enter


def sockets():
    found = 0
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the descriptor was closed after the listing
            found += str(link.readlink()).startswith("socket:")
    return found


def test_pending_read_from_stalled_peer_keeps_its_buffer_reserved(hosts, monkeypatch):
    """A read cannot be cancelled, so its data still arrives in the buffer when the sender resumes."""
    monkeypatch.setattr("gosgd.gossip.communication.transports.remote.network_thread.SILENCE_S", 0.5)
    here, there = hosts(0), hosts(1)
    meet(here, there)
    with stand_still(here):
        announce(there, here, 3.0)
        announced = time.monotonic()
        until(lambda: there._remote(here.me).updated_at > announced)
        still = stand_still(there)
    until(lambda: here._remote(there.me).connection.is_reading)
    until(lambda: not here.reachable(there.me))
    connections = sockets()
    time.sleep(1.5)
    assert here._fetcher._buffer_for((here._remote(there.me), 0)) == 0, "its buffer may be written to at any time"
    assert here._fetcher._buffer_for((object(), 0)) == 1
    assert sockets() <= connections, "nor are there ever more connections to it"
    still.close()
    until(lambda: shown(there, here))
    assert vector(there, here).tolist() == [3.0] * D
    until(lambda: here.reachable(there.me))


@pytest.mark.skipif(not shutil.which("ss"), reason="needs the command ss")
def test_no_tcp_connection_carries_weights_in_both_directions(monkeypatch):
    """Read requests would queue behind weights sent in the other direction. UCX may use TCP even if RDMA exists."""
    monkeypatch.setattr("gosgd.gossip.communication.transports.remote.nixl.has_rdma", lambda: True)
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")

    def directions_by_socket():
        listing = subprocess.run(["ss", "-tinpO"], capture_output=True, text=True, check=True).stdout.splitlines()
        own = [line for line in listing if f"pid={os.getpid()}," in line]
        return {tuple(line.split()[3:5]): len(re.findall(r"bytes_(?:sent|received):\d{7}", line)) for line in own}

    earlier = directions_by_socket()
    with contextlib.closing(Agent("one")) as one, contextlib.closing(Agent("other")) as other:
        memory = {agent: torch.zeros(1 << 19) for agent in (one, other)}
        for agent, tensor in memory.items():
            agent.register(tensor)

        def download(reader, owner):
            name = reader.connect(owner.metadata())
            handle = reader.read(name, memory[reader], memory[owner].data_ptr(), memory[owner].nbytes)
            while not reader.finished(handle):
                owner.messages()
            reader.release(handle)

        download(one, other)
        download(other, one)
        assert max(count for socket, count in directions_by_socket().items() if socket not in earlier) == 1


def count_reads(member, monkeypatch):
    """Return a list that collects the size in bytes of each read that the worker requests from now on."""
    read, sizes = member._agent.read, []

    def counted(name, destination, address, size, device):
        sizes.append(size)
        return read(name, destination, address, size, device)

    monkeypatch.setattr(member._agent, "read", counted)
    return sizes


def test_large_message_is_read_in_chunks(hosts, monkeypatch):
    monkeypatch.setattr("gosgd.gossip.communication.transports.remote.connection._MAX_READ_BYTES", 100)
    here, there = hosts(0), hosts(1)
    meet(here, there)
    sizes = count_reads(here, monkeypatch)
    message, _ = carry(there, here, 3.0)
    assert message.tolist() == [3.0] * D
    assert sizes == [100, 100, 4 * D - 200]


def test_stale_store_address_does_not_overwrite_newer_peer_address(hosts):
    here, there = hosts(0), hosts(1)
    meet(here, there)
    first, remote = there.address(), here._remote(there.me)
    there.publication(there.me, create=True)
    until(lambda: remote.address.published)
    here.add_member(first)
    until(lambda: not here._network._new_addresses)
    with stand_still(here):  # ensures that the network thread has finished processing the stale address
        assert remote.address.published


def refusing(member, monkeypatch):
    """Make later memory registrations fail, as at the locked-memory limit.

    They block until the returned event is set.
    """
    decided = threading.Event()

    def refuse(*tensors):
        decided.wait(PATIENCE_S)
        raise LinkError("no more pages")

    monkeypatch.setattr(member._agent, "register", refuse)
    return decided


def test_buffer_registration_failure_warns_and_keeps_connection(hosts, monkeypatch, caplog):
    here, there = hosts(0), hosts(1)
    meet(here, there)
    decided = refusing(here, monkeypatch)
    here.grow()
    here._allocator_thread.join()
    assert here.slot_word(2, False, there.me) is None, "it is not known yet whether the other host can read it"
    decided.set()
    until(lambda: here._full_storages)
    here.grow()
    here._allocator_thread.join()
    assert here.slots() == 3, "no more are added"
    assert here.slot_word(2, False, there.me) is None
    announce(here, there, 3.0)
    until(lambda: shown(here, there))
    assert [record.getMessage() for record in caplog.records if "cannot read" in record.getMessage()] == [
        "worker 0: cannot register its buffer 'slot 2' for network transfers, so other hosts cannot read that buffer:"
        " no more pages"
    ]


def test_memory_registration_failure_at_startup_raises(hosts, monkeypatch):
    here = hosts(0)
    refusing(here, monkeypatch).set()
    with pytest.raises(ValueError, match="got memory that other hosts cannot read"):
        here.appear()
    assert here.generations() == [0, 0]


def test_receive_buffer_for_peer_weights_is_reused_after_peer_restarts(hosts):
    """Without reuse, each restart of a remote worker would allocate two more weight vectors."""
    here, there = hosts(0), hosts(1)
    meet(here, there)
    reader, places = Publisher(here), set()
    for step in (1, 2):
        there.words[control_block.PUBLISHED_STEP] = there.words[control_block.STEP] = step
        until(lambda there=there, step=step: here.open(there.me)[control_block.STEP] == step)
        assert here.open(there.me)[control_block.PUBLISHED_STEP] == 0, (
            "an evaluation waits for the weights of this step"
        )
        Publisher(there).publish(torch.full((D,), float(step)), step)
        published = until(lambda there=there: reader.read(there.me))
        assert here.open(there.me)[control_block.PUBLISHED_STEP] == step
        assert (published.vector.tolist(), published.step) == ([float(step)] * D, step)
        places.add(here.publication(there.me).data_ptr())
        if step == 1:
            there.close()
            until(lambda there=there: here.dead(there.me))
            there = hosts(1, generation=1)
            there.appear()
            there.add_member(here.address())
            until(lambda there=there: here.generations() == [1, 2] and here.reachable(there.me))
    assert len(places) == 1
    assert reader.read(WorkerId(1, 0)) is None


def test_close_returns_once_peers_acknowledge_departure(hosts, monkeypatch):
    monkeypatch.setattr("gosgd.gossip.communication.transports.remote.network_thread._FINAL_ACK_TIMEOUT_S", 1e6)
    here, there = hosts(0), hosts(1)
    meet(here, there)
    here.close()
    until(lambda: there.dead(here.me))
    there.close()
    assert not there._network.is_alive(), "it does not wait for who has left before"


def test_started_but_unreachable_peer_is_logged(hosts, monkeypatch, caplog):
    """Simulate a host behind a firewall by not starting the peer's network thread."""
    monkeypatch.setattr("gosgd.gossip.communication.transports.remote.network_thread._FIRST_RESPONSE_TIMEOUT_S", 0.05)
    monkeypatch.setattr("gosgd.gossip.communication.transports.remote.network_thread.SILENCE_S", 0.1)
    here, there = hosts(0), hosts(1)
    here.appear()
    here.add_member(there.address())
    until(lambda: "worker 0: worker 1 has started on another host, but does not answer" in caplog.text)


def test_close_before_joining_releases_sockets(hosts):
    hosts(0).close()
    before = sockets()
    there = hosts(1)
    assert sockets() > before
    there.close()
    until(lambda: sockets() <= before)


def test_peer_is_seen_as_exited_only_after_its_last_acknowledgement_is_visible():
    """In the opposite order, the sender would write off the mass of a message that it can still reclaim."""
    me, mailboxes = WorkerId(0, 0), MailboxLayout(2, 1)
    acknowledgement, last = (
        control_block.acknowledgement_index(2, me.rank),
        control_block.pack_sequence(7, me.generation),
    )
    seen = set()

    class ObservedWords(RemoteControlBlock):
        """A control block that is read after every store, as the training thread might do."""

        def __setitem__(self, index, value):
            super().__setitem__(index, value)
            if remote.acknowledgements_known or self[control_block.STATE] == State.GONE:
                seen.add((remote.acknowledgements_known, self[acknowledgement]))

    remote = RemotePeer(WorkerId(1, 0), Connection(None), words=ObservedWords())
    sent = RemoteControlBlock({control_block.STATE: State.GONE, acknowledgement: last})
    assert remote.apply(
        StateUpdate(remote.member, 1, 0, False, False, control_words_for_peer(me.rank, sent, mailboxes)), me, mailboxes
    )
    assert seen == {(True, last)}


def test_persistent_network_failure_is_logged_once_and_retried_every_second(hosts, caplog):
    progress, pauses = hosts(0)._network, []

    class Rounds(threading.Event):
        """An event that records each timeout instead of waiting, and ends the thread after four iterations."""

        def wait(self, timeout=None):
            pauses.append(timeout)
            return len(pauses) > 4

    def fail():
        raise RuntimeError("a lasting error")

    progress._stop_event, progress._current_address = Rounds(), fail
    progress.run()
    assert pauses == [0.0, 1.0, 1.0, 1.0, 1.0]
    assert [record.exc_info[1].args for record in caplog.records if record.exc_info] == [("a lasting error",)]


def test_the_initial_weights_are_read_from_one_worker_of_another_host(monkeypatch):
    """Reading from every worker would transfer eight copies from a host with eight workers."""
    monkeypatch.setenv("UCX_TLS", "tcp")
    with contextlib.ExitStack() as stack:
        (first, second), members = [ShmDirectory.create(3, 3) for _ in range(2)], []
        for directory in (first, second):
            stack.callback(directory.remove)
        for rank, directory in enumerate((first, first, second)):
            members.append(multi_host.MultiHost(directory, rank, VectorSpec(D, slots=2), alone(rank)))
            stack.callback(members[-1].close)
            members[-1].appear()
        *offering, reader = members
        for member in offering:
            reader.add_member(member.address())
            member.add_member(reader.address())
            MultiHostJoinPolicy(member).offer_initial_weights(torch.full((D,), 2.0))
        for member in offering:
            until(lambda member=member: reader._remote(member.me) and reader.reachable(member.me))
            until(lambda member=member: reader._remote(member.me).address.offers)
        sizes, weights = count_reads(reader, monkeypatch), torch.zeros(D)
        joining, places = MultiHostJoinPolicy(reader), [weights]
        until(lambda: joining.obtain_initial_weights(joining.remote_initial_weights(), torch.ones(D), places.pop))
        assert weights.tolist() == [2.0] * D
        assert len(sizes) == 1


def test_worker_keeps_local_initial_weights_when_remote_fetch_times_out(hosts):
    there, weights = hosts(1), torch.full((D,), 2.0)
    there.appear()
    broadcast_initial_weights(there, MultiHostJoinPolicy(there), weights, False, time.monotonic() + 0.3, lambda: False)
    assert weights.tolist() == [2.0] * D
    assert there._fetcher.pending_request is None
    assert {path.name for path in there.directory.path.glob("*initial*")} == {"initial"}


@pytest.fixture
def one_of_two():
    """Yield the `Job` of worker 0 in a two-host job whose other host never starts."""
    directory = ShmDirectory.create(2, 2)
    yield Job(0, 2, 0, directory, supervised=False, hosts=alone(0))
    assert not directory.path.exists()


def test_user_exception_propagates_and_stops_discovery_thread(one_of_two, monkeypatch):
    monkeypatch.setenv("UCX_TLS", "tcp")
    model = nn.Linear(3, 1)
    with (
        pytest.raises(ZeroDivisionError),
        gosgd.build("gosgd", model, job=one_of_two, start_timeout_s=0.1) as exchange,
    ):
        exchange.start()
        raise ZeroDivisionError
    # `close` does not join the thread, which may be blocked on a lost store.
    until(lambda: all(thread.name != "gosgd-registrar" for thread in threading.enumerate()))


def test_host_rejoining_from_checkpoint_does_not_change_global_step(monkeypatch):
    """The rejoining worker loads a checkpoint whose steps the other host has already counted."""
    monkeypatch.setenv("UCX_TLS", "tcp")
    store, ended = HashStore(), threading.Event()
    with ThreadPoolExecutor(2) as pool, contextlib.ExitStack() as stack:

        def enter(rank):
            hosts = Hosts(store, KEY, "job", ((0,), (1,)), (rank,))
            job = Job(rank, 2, 0, ShmDirectory.create(2, 2), supervised=False, hosts=hosts)
            exchange = gosgd.build("gosgd", nn.Linear(3, 1), job=job)
            stack.callback(exchange.abandon)
            return exchange

        here, there = enter(0), enter(1)
        assert [*pool.map(lambda exchange: exchange.start(), (here, there))] == [False, False]
        for exchange in (here, there):
            for _ in range(30):
                exchange.step()
        until(lambda: here.counter.job_step == there.counter.job_step == 30)
        checkpoint = there.state_dict()
        there.abandon()
        assert not there.job.directory.path.exists()
        again = enter(1)
        again.load_state_dict(checkpoint)
        stack.callback(ended.set)
        joining = pool.submit(again.start, 30, ended.is_set)
        until(lambda: here.answer() or joining.done())
        assert joining.result(), "it has received weights"
        assert (here.counter.job_step, again.counter.job_step) == (30, 30)

        # Restart the first host too, so that no remaining worker has met the original worker of the second host.
        for _ in range(10):
            here.step()
            again.step()
        until(lambda: here.counter.job_step == again.counter.job_step == 40)
        checkpoint = here.state_dict()
        here.abandon()
        last = enter(0)
        last.load_state_dict(checkpoint)
        joining = pool.submit(last.start, 40, ended.is_set)
        until(lambda: again.answer() or joining.done())
        assert (last.counter.job_step, again.counter.job_step) == (40, 40)


def test_training_without_weight_exchange_is_rejected_on_multiple_hosts(one_of_two):
    with pytest.raises(ValueError, match=r"exchange method none cannot run on several hosts, .*use one host"):
        gosgd.build("none", nn.Linear(3, 1), job=one_of_two)


def test_network_thread_polls_less_often_on_slow_link():
    unknown, fast, slow = (network_thread.polling_interval_s(0.0, rate) for rate in (None, 1e9, 1e6))
    assert unknown == fast < slow == network_thread.polling_interval_s(quiet_s=60.0, throughput=1e9)


@pytest.mark.parametrize("disturbed_read", range(6))
@pytest.mark.slow
def test_a_downloaded_snapshot_is_whole_if_the_peer_publishes_meanwhile(hosts, monkeypatch, disturbed_read):
    here, there = hosts(0, blocks=3), hosts(1, blocks=3)
    reader, writer = Publisher(here), Publisher(there)
    meet(here, there)
    read, reads, complete_snapshots = Connection.read, itertools.count(), []

    def disturbed(*arguments):
        if next(reads) == disturbed_read:
            writer.publish(torch.full((D,), 2.0), 2)
        read(*arguments)

    def observe(now):
        if found := reader.snapshot(there.me):
            values = torch.cat([block.vector for block in found.blocks]).unique().tolist()
            complete_snapshots.append((found.source.step, *values))

    monkeypatch.setattr(Connection, "read", disturbed)
    here.poll_callbacks.append(observe)
    writer.publish(torch.ones(D), 1)
    until(lambda: (2, 2) in complete_snapshots)
    assert set(complete_snapshots) <= {(1, 1), (2, 2)}
