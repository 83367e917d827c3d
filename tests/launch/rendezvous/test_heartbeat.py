"""Hosts wait for a rank that prepares its data for longer than the timeout, but not for a dead one."""

import time

import pytest
from support.launching import meanwhile
from torch.distributed import HashStore

from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.launch.rendezvous import heartbeat


@pytest.fixture
def hosts(monkeypatch):
    monkeypatch.setattr(heartbeat, "_HEARTBEAT_INTERVAL_S", 0.01)
    return Hosts(HashStore(), b"key", "job", [[0], [1]], [0])


@pytest.mark.slow
def test_waiting_for_busy_rank_does_not_time_out_while_it_sends_heartbeats(hosts, monkeypatch, capsys):
    def download():
        with heartbeat.heartbeat(hosts, 0):
            time.sleep(3)
            hosts.put("proposal", "ready")

    monkeypatch.setattr(heartbeat, "RENDEZVOUS_TIMEOUT_S", 2.0)
    monkeypatch.setattr(heartbeat, "_WAIT_NOTICE_DELAY_S", 0.0)
    with meanwhile(download):
        assert heartbeat.wait_for_record(hosts, "proposal", writer=0) == "ready"
    assert capsys.readouterr().err.count("waiting for worker 0's host") == 1


def test_waiting_for_rank_times_out_when_its_heartbeat_stops(hosts, monkeypatch):
    monkeypatch.setattr(heartbeat, "RENDEZVOUS_TIMEOUT_S", 0.2)
    with heartbeat.heartbeat(hosts, 0):
        hosts.get("heartbeat/0", 60)
    with pytest.raises(TimeoutError, match="worker 0's host has not answered"):
        heartbeat.wait_for_record(hosts, "proposal", writer=0)
