"""Message channels work under every interleaving of their loads and stores, with a crash at every point."""

import pytest
from support.explorer import Explorer
from support.model_transport import TAPE, ModelTransport, Scenario

from gosgd.gossip.communication.membership.control_block import SLOT_INDEX_MASK, WorkerId
from gosgd.gossip.communication.queue.channels import Channels

A, B, C, B1 = WorkerId(0, 0), WorkerId(1, 0), WorkerId(2, 0), WorkerId(1, 1)
SLOT_BYTES = 8


class SlotsOfBytes(ModelTransport):
    def slot(self, member, word):
        if member != self.me and TAPE("load", ("discarded", member)):
            raise FileNotFoundError
        return member, word & SLOT_INDEX_MASK


class ExploredChannels(Channels):
    """Channels that store each fragment in two halves, so that the explorer can detect a torn read."""

    def _write(self, slot, parts):
        data = b"".join(parts)
        TAPE("store", ("slot", *slot, 0), data[:1])
        TAPE("store", ("slot", *slot, 1), data[1:])

    def _read(self, slot, length):
        return b"".join(TAPE("load", ("slot", *slot, half)) for half in (0, 1))


class Talker:
    def __init__(self, transport):
        self.transport = transport
        self.channels = ExploredChannels(transport, SLOT_BYTES, self.deliver)
        self.sent = {}
        self.delivered = {}

    def deliver(self, peer, record):
        number = self.delivered.get(peer.member, 0)
        assert record == content(peer.member, self.transport.me, number), "torn, repeated or out of order"
        self.delivered[peer.member] = number + 1

    def forget_counts(self):
        self.channels.received_bytes = 0

    def result(self):
        all_acknowledged = {peer.member for peer in self.channels.peers if peer.all_acknowledged}
        acknowledged = tuple((member, count) for member, count in self.sent.items() if member in all_acknowledged)
        return acknowledged, tuple(self.delivered.items())


class ChannelExplorer(Explorer):
    def _player(self, member):
        return Talker(SlotsOfBytes(self.scenario, member))

    def _check(self, memory, crashed):
        """Skip the mass audit, because channels carry no push-sum mass. `Talker` checks every record instead."""

    def _ledger(self, memory, crashed):
        return None


def content(sender, receiver, number):
    """Return a unique record that, with its length prefix, fills one and a half slots."""
    return bytes([1 + number, 1 + sender.rank, 1 + receiver.rank, 1 + receiver.generation])


def meet(talker):
    talker.channels.discover()


def appear(talker):
    talker.transport.appear()


def poll(talker):
    talker.channels.poll()


def remove_dead(talker):
    talker.channels.remove_dead()


def write(talker):
    for peer in talker.channels.peers:
        number = talker.sent.get(peer.member, 0)
        peer.send([content(talker.transport.me, peer.member, number)])
        talker.sent[peer.member] = number + 1


def flush(talker):
    for peer in talker.channels.peers:
        talker.channels.flush(peer)


def acknowledged_records_have_arrived(ends, _):
    for sender, end in ends.items():
        for receiver, count in end.held[0]:
            if receiver in ends:
                assert dict(ends[receiver].held[1]).get(sender) == count
    return max((count for end in ends.values() for _, count in end.held[1]), default=0)


def explore(programs, founders, **options):
    return ChannelExplorer(Scenario(programs, founders, **options), acknowledged_records_have_arrived).run()


def test_records_arrive_intact_and_in_order_when_message_buffers_are_reused():
    sender = [meet, write, write, flush, poll, flush, poll]
    report = explore({A: sender, B: [meet, poll, poll, poll, remove_dead]}, 2, blocks=2)
    assert report.outcomes == {0, 1, 2}


def test_restarted_receiver_gets_no_fragment_sent_before_restart():
    sender = [meet, write, flush, meet, write, flush, poll]
    programs = {A: sender, B: [meet, poll], B1: [appear, meet, poll, poll]}
    report = explore(programs, 2, blocks=2, mortal=frozenset({B}), born_later=frozenset({B1}))
    assert 1 in report.outcomes


@pytest.mark.slow
def test_reading_is_safe_while_peer_frees_buffers_of_dead_sender():
    programs = {A: [meet, write, flush], B: [meet, poll], C: [meet, remove_dead]}
    assert explore(programs, 3, blocks=2, slots=4, mortal=frozenset({A})).outcomes == {0, 1}
