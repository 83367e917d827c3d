"""Between hosts, a paced message waits for its send time, and a small message needs no separate remote read."""

import time

import pytest
import torch
from support.hosts import why_no_nixl
from support.remote_objects import until
from support.two_hosts import D, announce, meet, shown, two_hosts, vector

from gosgd.gossip.communication.membership.control_block import MailboxLayout
from gosgd.gossip.communication.membership.mailboxes import MailboxReader, MailboxWriter
from gosgd.gossip.communication.transports.remote import network_thread
from gosgd.gossip.communication.transports.remote.remote_member import RemoteControlBlock

pytestmark = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
MAILBOXES = MailboxLayout(2, 1)


@pytest.fixture
def pair(monkeypatch, request):
    monkeypatch.setenv("UCX_TLS", "tcp")
    with two_hosts() as enter:
        sender, receiver = (enter(rank, dtype=getattr(request, "param", torch.float32)) for rank in range(2))
        meet(sender, receiver)
        yield sender, receiver


def depart_in(sender, seconds):
    MailboxWriter(sender.words, MAILBOXES).set_departure(1, 0, time.monotonic() + seconds)


def bytes_read_for_message(sender, receiver, sequence=1):
    depart_in(sender, 0)
    announce(sender, receiver, 2.0 + sequence, sequence=sequence)
    until(lambda: shown(sender, receiver, sequence))
    assert vector(sender, receiver, sequence).tolist() == [2.0 + sequence] * D
    assert MailboxReader(receiver.open(sender.me), MAILBOXES).transfer_s(1, 0) > 0
    return receiver._remote(sender.me).connection.received_bytes


@pytest.mark.parametrize("pair", [torch.float32, torch.bfloat16], indirect=True, ids=str)
def test_only_a_large_message_is_read(pair, monkeypatch):
    assert bytes_read_for_message(*pair) == 0
    monkeypatch.setattr(network_thread, "MAX_EAGER_BYTES", D)
    assert bytes_read_for_message(*pair, sequence=2) == D * pair[0].spec.dtype.itemsize


@pytest.mark.parametrize("is_outdated", [False, True], ids=["lost", "outdated"])
def test_a_message_is_read_if_its_eager_weights_are_missing(pair, monkeypatch, is_outdated):
    codec = pair[0]._network._codec
    encode = codec.encode_weights

    def spoil(weights):
        return encode(weights._replace(sequence=0, data=bytes(4 * D))) if is_outdated else b"lost"

    monkeypatch.setattr(codec, "encode_weights", spoil)
    assert bytes_read_for_message(*pair) == 4 * D


def test_status_updates_do_not_reveal_a_message_before_its_departure(pair):
    sender, receiver = pair
    depart_in(sender, 1e6)
    announce(sender, receiver, 3.0)
    sender.status.set_steps(7, 7)
    until(lambda: receiver.status_of(sender.me).step == 7)
    assert not receiver._remote(sender.me).announcements and not shown(sender, receiver)
    depart_in(sender, 0)
    until(lambda: shown(sender, receiver))


def test_a_message_that_is_announced_during_a_status_update_waits_for_its_departure(pair, monkeypatch):
    sender, receiver = pair
    network = sender._network
    build_update, unread_blocks, updates = network._build_update, network._unread_blocks, []
    bytes_read_for_message(sender, receiver)

    def announce_first(remote):
        depart_in(sender, 1e6)
        announce(sender, receiver, 4.0, sequence=2)
        return unread_blocks(remote)

    def build_with_race(remote):
        network._unread_blocks = unread_blocks if updates else announce_first
        updates.append(build_update(remote))
        network._unread_blocks = unread_blocks
        return updates[-1]

    monkeypatch.setattr(network, "_build_update", build_with_race)
    until(lambda: updates)
    assert MailboxReader(RemoteControlBlock(updates[0].words), MAILBOXES).departure(1, 0) < time.monotonic()
