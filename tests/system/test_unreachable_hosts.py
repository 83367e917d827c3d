"""Hosts that share a rendezvous store but cannot exchange weights do not train separate models."""

import pytest
from support.cluster_of_hosts import Cluster
from support.hosts import why_no_network

from benchmarks.common.network_namespaces import network


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
@pytest.mark.parametrize("method", ["gosgd", pytest.param("async_diloco", marks=pytest.mark.nightly)])
def test_hosts_whose_transport_uses_the_wrong_interface_stop_before_training(job, method):
    settings = ["digits", f"exchange={{method: {method}, start_timeout_s: 5}}", "train.steps=20"]
    with network(2) as net:
        hosts = Cluster(job, 2, net)
        try:
            for host in range(2):
                hosts.start(host, *settings, UCX_NET_DEVICES="lo")
            assert all(hosts.ended())
            errors = hosts.errors(0) + hosts.errors(1)
        finally:
            hosts.end()
    assert "so they would train separate models" in errors and "add unreachable_workers to run.allow" in errors
    assert not (job / "run/final").exists()
