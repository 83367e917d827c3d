"""Fuzz tests of the `async_diloco` protocol on real shared memory, with all workers in one process."""

import contextlib
import random

import pytest
from counted_base import CountedMember

from gosgd.gossip.communication.membership.host_members import enable_partition_simulation
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.methods.async_diloco.delivery import DeliveryLimits

RANKS, BLOCKS, SLOT_BYTES = 4, 3, 512
SPEC = VectorSpec(8, slots=3 * (RANKS - 1), blocks=3, slot_bytes=SLOT_BYTES)


class Members:
    def __init__(self, stack, log_bytes):
        self.directory = ShmDirectory.create(RANKS, RANKS)
        stack.callback(self.directory.remove)
        stack.callback(lambda: [member.transport.close() for member in self.living])
        self.sides = enable_partition_simulation(self.directory)
        self.sizes = DeliveryLimits(BLOCKS, SLOT_BYTES, 1, log_bytes, requests=2)
        self.living = []
        self.beginnings = 0
        self.now = 0.0
        for rank in range(RANKS):
            self.living.append(self.start(rank))
            self.living[rank].begin()

    def start(self, rank):
        member = CountedMember(SharedMemory(self.directory, rank, SPEC), self.sizes)
        member.transport.appear()
        return member

    def restart(self, rank):
        self.living[rank].transport.close()
        self.living[rank] = self.start(rank)

    def exchange(self, member):
        member.delivery.channels.discover()
        member.delivery.channels.remove_dead()
        member.delivery.exchange(self.now)
        member.check_counts()

    def agree(self, member):
        return all(map(member.delivery.agrees_with, member.delivery.channels.peers))

    def finish(self):
        """Heal all network partitions, and return the base weights on which all workers converge."""
        for rank, member in enumerate(self.living):
            self.sides[rank] = 0
            member.delivery.close()
        for _ in range(500):
            for member in self.living:
                self.exchange(member)
            # No worker has base weights, so restart from new ones as the method does.
            if not any(member.delivery.complete for member in self.living):
                self.beginnings += 1
                self.living[0].begin(self.beginnings)
            if all(map(self.agree, self.living)):
                break
        assert all(map(self.agree, self.living))
        (base,) = {tuple(member.blocks) for member in self.living}
        return base


def run(members, generator, events, splits):
    """Run random events: workers send and exchange at varying speeds, and are suspended, partitioned or restarted."""
    speeds = [1.0] * RANKS
    for _ in range(events):
        (member,) = generator.choices(members.living, speeds)
        if generator.random() < 0.5:
            member.send(generator.randrange(BLOCKS))
        members.exchange(member)
        rank, chance = generator.randrange(RANKS), generator.random()
        others_have_a_base = any(one.delivery.complete for one in members.living if one is not members.living[rank])
        if chance < 0.01 and others_have_a_base:
            members.restart(rank)
        elif chance < 0.03:
            speeds[rank] = generator.choice([0.001, 0.2, 1.0, 1.0])
        elif chance < 0.04 and splits:
            members.sides[rank] = generator.choice([0, 0, 1])
        elif chance > 0.9:
            members.now += 100  # times out a pending download of the base weights from a peer


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.in_ci("0")
def test_updates_of_surviving_workers_apply_exactly_once_with_large_retransmit_buffer(seed):
    with contextlib.ExitStack() as stack:
        members = Members(stack, log_bytes=1 << 20)
        run(members, random.Random(seed), 600, splits=True)
        base = members.finish()
        for member in members.living:
            for block, names in enumerate(member.made):
                assert set(names) <= set(base[block])
        assert sum(map(len, base)) > 50


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.in_ci("0")
def test_workers_agree_on_weights_when_retransmit_buffer_overflows(seed):
    with contextlib.ExitStack() as stack:
        members = Members(stack, log_bytes=100)
        run(members, random.Random(seed), 600, splits=True)
        assert members.finish()


@pytest.mark.parametrize(("alone", "packets_alone", "stays"), [(0, 10, False), (3, 10, False), (3, 90, True)])
def test_weights_of_side_with_more_updates_win_after_long_network_partition(alone, packets_alone, stays):
    with contextlib.ExitStack() as stack:
        members = Members(stack, log_bytes=100)
        for member in 2 * members.living:
            members.exchange(member)
        members.sides[alone] = 1
        for rank, member in enumerate(members.living):
            for _ in range(packets_alone if rank == alone else 10):
                member.send()
                for one in members.living:
                    members.exchange(one)
        base = members.finish()
        assert len(base[0]) == 1 + (packets_alone if stays else 30)


def test_weight_download_switches_to_responsive_peer_when_source_dies():
    with contextlib.ExitStack() as stack:
        members = Members(stack, log_bytes=100)
        for member in 2 * members.living:
            members.exchange(member)
        _frozen, bootstrap_peer, healthy, behind = members.living
        for _ in range(20):
            bootstrap_peer.send()
            members.exchange(bootstrap_peer)
        while behind.delivery.complete:
            for member in (bootstrap_peer, behind):
                members.exchange(member)
        assert behind.delivery.bootstrap_peer == bootstrap_peer.transport.me
        for member in 10 * [healthy, bootstrap_peer]:
            members.exchange(member)
        members.restart(1)
        for member in 20 * [behind, healthy]:
            members.exchange(member)
        assert behind.delivery.complete
        assert behind.blocks == healthy.blocks


def test_different_initial_weights_resolve_to_those_of_lowest_rank():
    with contextlib.ExitStack() as stack:
        members = Members(stack, log_bytes=1000)
        members.living[2].begin(7)
        assert members.finish() == (("weights 0",),) * BLOCKS
