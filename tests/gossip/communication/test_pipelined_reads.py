"""Remote reads are pipelined, but the bytes in flight stay close to the link's bandwidth-delay product."""

import time
from types import SimpleNamespace

import pytest
import torch
from support.hosts import stand_still, why_no_nixl
from support.remote_objects import until
from support.two_hosts import announce, meet, two_hosts

from gosgd.gossip.communication.transports.remote import connection


class ModelledLink:
    """A fake NIXL agent on a link with an unbounded queue, in simulated time.

    Like NIXL over TCP, it completes a request together with all requests that were sent before its data arrived.
    """

    def __init__(self, bytes_per_s, round_trip_s):
        self.bytes_per_s, self.round_trip_s = bytes_per_s, round_trip_s
        self.now = self.busy_until = self.longest_queue_s = 0.0
        self.in_flight = []

    def read(self, name, destination, address, size, device):
        self.longest_queue_s = max(self.longest_queue_s, self.busy_until - self.now)
        self.busy_until = max(self.busy_until, self.now) + size / self.bytes_per_s
        self.in_flight.append(SimpleNamespace(destination=destination, arrival=self.busy_until + self.round_trip_s))
        for request in self.in_flight:
            request.completion = self.in_flight[-1].arrival
        return self.in_flight[-1]

    def advance(self, seconds):
        self.now += seconds
        while self.in_flight and self.in_flight[0].arrival <= self.now:
            self.in_flight.pop(0).destination[-8:] = 0

    def finished(self, handle):
        return handle.completion <= self.now

    def release(self, handle):
        assert self.finished(handle)


@pytest.mark.parametrize(
    ("bytes_per_s", "round_trip_s", "poll_s"),
    [(5e5, 0, 0.01), (25e6, 0.05, 0.002), (25e6, 0.3, 0.002), (1e8, 0, 0.1), (25e9, 0, 0.002)],
)
def test_reads_fill_a_link_but_not_its_queue(monkeypatch, bytes_per_s, round_trip_s, poll_s):
    link = ModelledLink(bytes_per_s, round_trip_s)
    monkeypatch.setattr(connection, "time", SimpleNamespace(monotonic=lambda: link.now))
    reader, ends = connection.Connection(link), []
    for _ in range(42):
        block = torch.empty(int(min(bytes_per_s / 4, 32e6)), dtype=torch.uint8)
        reader.read(block, 0, block.nbytes, lambda: ends.append(link.now), -1, is_exclusive=True)
    while not reader.poll_idle():
        link.advance(poll_s)
    assert 20 * block.nbytes / (ends[40] - ends[20]) > 0.9 * bytes_per_s
    assert link.longest_queue_s < 0.15 + round_trip_s + 2 * poll_s


def test_a_stalled_read_leaves_weights_intact_that_another_peer_has_delivered():
    weights = torch.ones(1 << 16)
    connection.Connection(ModelledLink(1e6, 0)).read(weights, 0, weights.nbytes, pytest.fail, -1)
    assert weights.unique().tolist() == [1]


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
def test_messages_of_a_suspended_peer_take_half_of_the_receive_buffers(monkeypatch):
    monkeypatch.setenv("UCX_TLS", "tcp")
    with two_hosts() as enter:
        here, there = (enter(rank, slots=4, blocks=4) for rank in (0, 1))
        meet(here, there)
        remote = here._remote(there.me)
        with stand_still(here):
            for block in range(4):
                announce(there, here, block + 1.0, slot=block, block=block)
            announced = time.monotonic()
            until(lambda: there._remote(here.me).updated_at > announced)
            still = stand_still(there)
        with still:
            until(lambda: len(remote.announcements) == 4)
            until(lambda: len(remote.downloading) == 2)
        until(lambda: not remote.announcements)
        assert sorted(buffer.mean().item() for buffer in here._receive_buffers) == [1, 2, 3, 4]
