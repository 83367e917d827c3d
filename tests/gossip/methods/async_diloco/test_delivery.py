"""The `async_diloco` protocol under every interleaving of three workers, with a crash at every point.

test_channels.py explores the loads and stores within a channel. Here, a channel is a list to which the sender appends.
From every final state, the surviving workers continue to exchange, and must reach the same base weights.
"""

import pickle

import pytest
from counted_base import CountedMember
from support.explorer import Explorer
from support.model_transport import TAPE, ModelTransport, Scenario

from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.queue.channels import Channels
from gosgd.gossip.methods.async_diloco.delivery import DeliveryLimits
from gosgd.gossip.methods.async_diloco.packet_log import PacketLog

A, B, C = (WorkerId(rank, 0) for rank in range(3))
ONE_PACKET = len("0.0 packet 0")


class Lists(ModelTransport):
    """A transport whose accesses are scheduled by the explorer, or happen immediately if `memory` is set."""

    memory = None
    ended = frozenset()
    present = ()

    def load(self, *address):
        return TAPE("load", ("slot", *address)) if self.memory is None else self.memory.get(("slot", *address), 0)

    def store(self, value, *address):
        if self.memory is None:
            TAPE("store", ("slot", *address), value)
        else:
            self.memory[("slot", *address)] = value

    def generations(self):
        return [WorkerId(rank, 0) in self.present for rank in range(self.capacity)]

    def dead(self, member):
        return super().dead(member) if self.memory is None else member in self.ended

    def discard(self, member):
        pass


class ListChannels(Channels):
    def flush(self, peer):
        if peer.unsent:
            data = b"".join(part for part, _ in peer.unsent)
            peer.unsent.clear()
            peer.bytes_queued = 0  # tracking this count would multiply the states to explore
            self.transport.store(data, self.transport.me, peer.member, peer.fragments_sent)
            peer.fragments_sent += 1

    def poll(self):
        for peer in self.peers:
            self._receive(peer)

    def _receive(self, peer):
        if data := self.transport.load(peer.member, self.transport.me, peer.fragments_received):
            for record in self._reassemble(peer, peer.fragments_received, data):
                self._on_record(peer, record)

    def _gone(self, peer):
        return self.transport.dead(peer.member)


class Player(CountedMember):
    def forget_counts(self):
        self.check_counts()

    def result(self):
        return pickle.dumps(self)


def settle(players, memory, ended=frozenset()):
    """Make all workers known to each other, and let them exchange until nothing changes."""
    for player in players:
        player.transport.memory, player.transport.ended = memory, ended
        player.transport.present = [*player.transport.present, *(one.transport.me for one in players)]
    quiet = 0
    while quiet < 2:
        before = len(memory), [[peer.fragments_received for peer in one.delivery.channels.peers] for one in players]
        for player in players:
            player.delivery.channels.discover()
            player.delivery.channels.remove_dead()
            player.delivery.exchange(0.0)
            player.check_counts()
        after = len(memory), [[peer.fragments_received for peer in one.delivery.channels.peers] for one in players]
        quiet = quiet + 1 if before == after else 0
    for player in players:
        del player.transport.memory


class DeliveryExplorer(Explorer):
    """An explorer whose search starts after the initial workers have started and discovered each other."""

    def __init__(self, programs, founders, log_bytes=1000, **options):
        super().__init__(Scenario(programs, founders, **options), self.survivors_agree)
        sizes = DeliveryLimits(blocks=1, slot_bytes=0, timed_bytes=0, log_bytes=log_bytes, requests=1)
        self.players = {member: Player(Lists(self.scenario, member), sizes, ListChannels) for member in programs}
        first = [player for member, player in self.players.items() if member.rank < founders]
        for player in first:
            player.begin()
        settle(first, {})

    def _player(self, member):
        return self.players[member]

    def _check(self, memory, crashed):
        """Skip the mass audit. `CountedMember` checks every applied packet instead."""

    def _ledger(self, memory, crashed):
        values = self._memories[memory]
        return {
            address: values[index]
            for address, index in self._addresses.items()
            if index < len(values) and values[index]
        }

    def survivors_agree(self, ends, memory):
        players = [pickle.loads(end.held) for end in ends.values()]
        known = {name for player in players for name in player.blocks[0]}
        for player in players:
            player.delivery.close()
        settle(players, memory, frozenset(self.players) - frozenset(ends))
        assert all(player.delivery.complete for player in players)
        (base,) = {player.blocks[0] for player in players}
        assert not any(player.delivery.logs[0].kept_bytes for player in players), "a packet is kept for good"
        lost = known - set(base)
        return len(base) - 1, len(lost), max(player.delivery.bases_received for player in players)


def send(player):
    player.send()


def exchange(player):
    player.delivery.exchange(0.0)


def give_up_sponsor(player):
    player.delivery.exchange(0.0)
    player.delivery.exchange(1000.0)


def remove_dead(player):
    player.delivery.channels.remove_dead()


def meet(player):
    player.transport.present = [A, B, C]
    player.delivery.channels.discover()


def test_update_received_by_one_survivor_reaches_all_workers_exactly_once():
    programs = {A: [send, exchange, send, exchange], B: [exchange, remove_dead, exchange], C: [remove_dead, exchange]}
    outcomes = DeliveryExplorer(programs, 3, mortal=frozenset({A})).run().outcomes
    assert outcomes == {(packets, 0, 0) for packets in (0, 1, 2)}


@pytest.mark.slow
def test_survivors_agree_when_any_one_sender_crashes():
    program = [send, exchange]
    outcomes = DeliveryExplorer({A: program, B: program, C: [*program, remove_dead, exchange]}, 3).run().outcomes
    assert outcomes == {(2, 0, 0), (3, 0, 0)}


@pytest.mark.slow
def test_joining_worker_misses_no_update_if_peer_sending_it_weights_crashes():
    programs = {
        A: [meet, exchange, exchange],
        B: [send, exchange, meet, exchange],
        C: [meet, exchange, exchange],
    }
    outcomes = DeliveryExplorer(programs, 2, mortal=frozenset({A})).run().outcomes
    assert {(packets, lost) for packets, lost, _ in outcomes} == {(1, 0)}


def test_lagging_worker_refetches_weights_and_reapplies_its_own_update():
    programs = {A: [send, send, exchange, exchange, exchange], B: [send, exchange, exchange, exchange]}
    outcomes = DeliveryExplorer(programs, 2, log_bytes=ONE_PACKET, crashes=0).run().outcomes
    assert outcomes == {(3, 0, 1)}


def test_aborting_weight_download_from_peer_loses_no_update(caplog):
    programs = {A: [send, send, exchange, exchange, exchange], B: [exchange, give_up_sponsor, send, exchange]}
    outcomes = DeliveryExplorer(programs, 2, log_bytes=ONE_PACKET, crashes=0).run().outcomes
    assert {(packets, lost) for packets, lost, _ in outcomes} == {(2, 0), (3, 0)}, "without a base it makes no packet"
    assert "keeping the local copy" in caplog.text


def test_model_checker_detects_updates_discarded_before_all_peers_received_them(monkeypatch):
    trim = PacketLog.trim
    monkeypatch.setattr(PacketLog, "trim", lambda log, everywhere: trim(log, lambda origin: everywhere(origin) + 1))
    programs = {A: [send, exchange], B: [exchange], C: [exchange]}
    with pytest.raises(AssertionError):
        DeliveryExplorer(programs, 3).run()
