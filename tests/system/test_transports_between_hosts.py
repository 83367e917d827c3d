"""Contract tests for the transports between hosts; test_transports.py covers a single host.

Each emulated host has its own job directory and, where possible, its own network namespace. Workers communicate through
NIXL.
"""

import os
import signal
import time

import pytest
from support.hosts import (
    Hosts,
    HostsWithDevices,
    HostsWithGpu,
    HostsWithGpuThroughHost,
    MixedHosts,
    why_no_network,
    why_no_nixl,
)
from support.remote_objects import answers, ask_all, until

from benchmarks.common.network_namespaces import network
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.queue.mass import TOTAL_MASS, initial_masses

pytestmark = [
    pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl()),
]


ON_GPU = [
    pytest.param(HostsWithGpu, marks=pytest.mark.gpu(only="real")),  # UCX needs the real driver for GPU memory
    pytest.param(HostsWithGpuThroughHost, marks=pytest.mark.gpu),
]


@pytest.fixture(params=[Hosts, HostsWithDevices, MixedHosts, *ON_GPU], ids=lambda kind: kind.kind)
def hosts(request):
    """Yield a function that creates multi-host jobs, and shut down their workers after the test."""
    made = []

    def make(founders, **options):
        made.append(request.param(founders, **options))
        return made[-1]

    yield make
    for one in made:
        one.end()


def runs(members, seconds, pause_s=0.001):
    """Make the workers exchange messages for `seconds`."""
    for seed, member in enumerate(members):
        member.begin("run", seed, seconds, None, pause_s)


@pytest.mark.slow
@pytest.mark.in_ci("mixed*")
def test_messages_arrive_in_order_and_all_push_sum_mass_is_accounted_for(hosts):
    job = hosts(3)
    here, there, beside = job.found()
    kept = here.ask("mass")
    assert here.ask("push", 1)
    assert not here.ask("push", 1), "one unread message per pair"
    assert here.ask("mass") == kept - kept // 2
    assert there.ask("push", 0), "each direction has its own limit"
    assert here.ask("push", 2)
    assert beside.ask("poll") == 1, "on the same host a message arrives at once"
    until(lambda: there.ask("poll"))
    until(lambda: here.ask("poll"))
    assert there.ask("read_messages") == [(0, 1)]
    runs([here, there, beside], 1.5)
    ledgers = []
    while not all(member.answered() for member in (here, there, beside)):
        ledgers.append(job.ledger(attempts=100_000))
        time.sleep(0.001)
    answers([here, there, beside])
    assert [ledger for ledger in ledgers if not ledger.balanced] == []
    for member in (here, there, beside):
        steps = [step for rank, step in member.ask("read_messages") if rank == 0]
        assert steps == sorted(set(steps)), "a message was merged twice, or late"
    outcomes = ask_all([here, there, beside], "leave")
    assert sorted(outcomes) == [False, False, True]
    assert [here, there, beside][outcomes.index(True)].ask("mass") == TOTAL_MASS
    assert sum(ask_all([here, there, beside], "torn_messages")) == 0


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [Hosts], ids=lambda kind: kind.kind, indirect=True)
def test_leaving_worker_hands_push_sum_mass_to_peer_on_same_host(hosts):
    """Handing over to a remote peer would send every worker's weights across the network at the end of a job."""
    _, near, leaving = members = hosts(3, where=[0, 1, 1]).found()
    assert leaving.ask("leave_once") is None
    assert near.ask("poll") == 1
    assert sorted(ask_all(members, "leave")) == [False, False, True]
    assert sum(ask_all(members, "mass")) == TOTAL_MASS


@pytest.mark.slow
def test_suspended_remote_peer_does_not_block_sender(hosts):
    job = hosts(2)
    here, there = job.found(patience=10)
    there.signal(signal.SIGSTOP)
    assert here.ask("push_many", 1, 500) == 1, "a call that waits for the peer would not return"
    assert here.ask("choosable") == []
    there.signal(signal.SIGCONT)
    until(lambda: there.ask("poll"))
    until(lambda: here.ask("poll") == 0 and here.ask("unread") == 0)
    until(lambda: here.ask("choosable") == [1])
    assert job.ledger().balanced


@pytest.mark.slow
@pytest.mark.in_ci("mixed*")
def test_sender_reclaims_unread_messages_when_remote_host_reports_receiver_dead(hosts):
    job = hosts(3)
    _, there, beside = job.found()
    before = there.ask("mass")
    job.members[0].signal(signal.SIGSTOP)  # so that it cannot read the next message
    assert there.ask("push", 0)
    job.kill(0)
    until(lambda: there.ask("remove_dead"))
    assert there.ask("mass") == before
    assert there.ask("counters")["returned"] == 1
    until(lambda: beside.ask("remove_dead"))
    ledger = job.ledger()
    assert (ledger.balanced, ledger.in_flight, ledger.lost) == (True, 0, initial_masses(3)[0])
    again = job.join(0)
    assert again.ask("me") == WorkerId(0, 1)
    assert there.ask("push", 0)
    until(lambda: again.ask("poll"))
    assert again.ask("state") == State.ACTIVE
    job.rest()
    assert job.ledger().balanced


@pytest.mark.slow
@pytest.mark.in_ci("hosts*")
def test_messages_to_failed_host_stay_in_flight_until_worker_restarts(hosts):
    job = hosts(3, where=[0, 0, 1], capacity=3)
    here, beside, there = job.found()
    assert here.ask("push", 2)
    until(lambda: there.ask("poll"))
    until(lambda: here.ask("poll") == 0 and here.ask("unread") == 0)
    there.signal(signal.SIGSTOP)
    assert here.ask("push", 2)
    assert beside.ask("push", 2)
    job.kill(2)
    until(lambda: here.ask("reached") == [1])
    assert here.ask("remove_dead") == [], "its death is not proven"
    assert here.ask("unread") == 1
    ledger = job.ledger()
    assert ledger.balanced
    job.join(2)
    until(lambda: here.ask("counters")["returned"] == 1 or here.ask("discover") is None)
    job.rest()
    ledger = job.ledger()
    assert (ledger.balanced, ledger.in_flight) == (True, 0)


@pytest.mark.slow
@pytest.mark.in_ci("hosts*")
def test_message_to_host_that_lost_shared_memory_is_never_merged_twice(hosts):
    job = hosts(2, hosts=3, where=[0, 1])
    here, there = job.found()
    before = here.ask("mass")
    there.signal(signal.SIGSTOP)
    assert here.ask("push", 1)
    job.kill(1)
    job.where[1] = 2
    job.join(1)
    assert here.ask("counters")["given_up"] == 1
    assert here.ask("mass") == before - before // 2
    ledger = job.ledger()
    assert (ledger.balanced, ledger.in_flight, ledger.lost) == (True, 0, initial_masses(2)[1] + before // 2)
    assert here.ask("push", 1)
    until(lambda: job.members[1].ask("poll"))
    assert job.ledger().balanced, "lost mass stays lost after a restart"


@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
@pytest.mark.parametrize("hosts", [Hosts, MixedHosts], ids=lambda kind: kind.kind, indirect=True)
@pytest.mark.parametrize("seconds", [7.0, *map(float, os.environ.get("GOSGD_CUTS_S", "").split())])
@pytest.mark.slow
@pytest.mark.in_ci("7.0-hosts")
def test_network_partition_heals_after_link_is_restored(hosts, seconds):
    with network(2) as net:
        job = hosts(3, net=net)
        here, there, beside = job.found()
        runs([here, there, beside], seconds + 6, pause_s=0.01)
        time.sleep(0.5)
        net.cut(1)
        time.sleep(seconds)
        net.mend(1)
        answers([here, there, beside])
        until(lambda: there.ask("reached") == [0, 2])
        until(lambda: here.ask("reached") == [1, 2])
        job.rest()
        ledger = job.ledger()
        assert (ledger.balanced, ledger.in_flight, ledger.lost) == (True, 0, 0)
        for member in (here, there, beside):
            for sender in range(3):
                steps = [step for rank, step in member.ask("read_messages") if rank == sender]
                assert steps == sorted(set(steps)), "a message was merged twice, or late"
        assert sum(ask_all([here, there, beside], "torn_messages")) == 0
        assert sorted(ask_all([here, there, beside], "leave")) == [False, False, True]
