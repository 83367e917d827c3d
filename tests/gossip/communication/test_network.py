"""Which addresses count as public, and which interface the libraries are given. No test here sends anything."""

import os
import socket

import pytest
from support.ports import free_port

from gosgd.gossip.communication import network
from gosgd.gossip.communication.transports.remote import nixl
from gosgd.utils.checks import Checks, FailedCheckError

NOT_PUBLIC = {
    "private": "10.0.0.1 172.16.0.1 172.31.255.254 192.168.1.1",
    "loopback": "127.0.0.1 127.0.1.1 ::1",
    "link-local": "169.254.1.1 fe80::1 fe80::1%eth0",
    "carrier-grade NAT": "100.64.0.1 100.101.102.103 100.127.255.254",
    "unique-local": "fc00::1 fd7a:115c:a1e0::1",
    "site-local": "fec0::1",
    "IPv4-mapped": "::ffff:10.0.0.1 ::ffff:127.0.0.1 ::ffff:100.64.0.1",
}
PUBLIC = {
    "next to a private range": "9.255.255.254 11.0.0.1 172.15.255.254 172.32.0.1 192.169.0.1",
    "next to carrier-grade NAT": "100.63.255.254 100.128.0.1",
    "IPv6": "2a00::1 2600::1",
    "IPv4-mapped": "::ffff:11.0.0.1",
}


@pytest.fixture(autouse=True)
def no_selected_interface(monkeypatch):
    for variable in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "UCX_NET_DEVICES"):
        monkeypatch.delenv(variable, raising=False)


@pytest.fixture
def interfaces(monkeypatch):
    """Describe a host with a public interface and two private ones, which this machine does not have."""
    table = {"lo": ["127.0.0.1"], "eth0": ["11.0.0.1", "10.0.0.1"], "ib0": ["10.1.0.1"], "wg0": ["fd00::1"]}
    table |= {"eth0:1": ["10.2.0.1"], "en1": ["10.3.0.1", "2600::1"]}
    monkeypatch.setattr(network, "_interfaces", lambda: table)


@pytest.mark.parametrize("kind", NOT_PUBLIC)
def test_addresses_that_are_not_public(kind):
    assert [address for address in NOT_PUBLIC[kind].split() if network.is_public(address)] == []


@pytest.mark.parametrize("kind", PUBLIC)
def test_addresses_that_are_public(kind):
    assert [address for address in PUBLIC[kind].split() if not network.is_public(address)] == []


@pytest.mark.parametrize(
    ("first_host", "variables", "address", "public"),
    [
        ("10.1.0.1", {}, "10.1.0.1", []),
        ("fd00::1", {}, "fd00::1", []),
        ("::ffff:10.1.0.1", {}, "10.1.0.1", []),
        ("11.0.0.1", {}, "11.0.0.1", ["11.0.0.1"]),
        ("10.0.0.1", {}, "10.0.0.1", ["11.0.0.1"]),  # the libraries use the first address of the interface
        ("11.0.0.1", {"GLOO_SOCKET_IFNAME": "ib0"}, "10.1.0.1", []),
        ("11.0.0.1", {"NCCL_SOCKET_IFNAME": "=ib0"}, "10.1.0.1", []),
        ("11.0.0.1", {"UCX_NET_DEVICES": "mlx5_0:1,ib0"}, "10.1.0.1", []),
        ("10.1.0.1", {"GLOO_SOCKET_IFNAME": "ib0", "NCCL_SOCKET_IFNAME": "eth0"}, "10.1.0.1", ["11.0.0.1"]),
        ("10.1.0.1", {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "^lo,eth0"}, "10.1.0.1", []),
        ("10.1.0.1", {"NCCL_SOCKET_IFNAME": "^lo"}, "10.1.0.1", ["11.0.0.1"]),
        ("10.1.0.1", {"NCCL_SOCKET_IFNAME": "eth"}, "10.1.0.1", ["11.0.0.1"]),
        ("10.1.0.1", {"UCX_NET_DEVICES": "^ib0"}, "10.1.0.1", ["11.0.0.1"]),
        ("10.2.0.1", {}, "10.2.0.1", ["11.0.0.1"]),  # NCCL and UCX bind the device of an alias
        ("10.2.0.1", {"NCCL_SOCKET_IFNAME": "eth0:1", "UCX_NET_DEVICES": "mlx5_0:1"}, "10.2.0.1", ["11.0.0.1"]),
        ("10.3.0.1", {}, "10.3.0.1", []),
        ("10.3.0.1", {"NCCL_SOCKET_FAMILY": "AF_INET6"}, "10.3.0.1", ["2600::1"]),
    ],
)
def test_address_of_the_first_host(interfaces, monkeypatch, first_host, variables, address, public):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert network.host_address(first_host) == address
    assert network.public_addresses(address) == public


def test_a_public_address_fails_the_check_unless_it_is_allowed():
    network.check_private([], Checks())
    network.check_private(["11.0.0.1"], Checks(["public_address"]))
    with pytest.raises(FailedCheckError, match=r"got the public address 11\.0\.0\.1, expected private ones"):
        network.check_private(["11.0.0.1"], Checks())


@pytest.mark.parametrize(("address", "interface"), [("127.0.0.1", "lo"), ("10.1.0.1", "ib0")])
def test_gloo_and_nccl_get_the_interface_of_the_address(interfaces, address, interface):
    network.bind_gloo(address)
    network.bind_nccl(address)
    assert (os.environ["GLOO_SOCKET_IFNAME"], os.environ["NCCL_SOCKET_IFNAME"]) == (interface, f"={interface}")


@pytest.mark.parametrize(
    ("selected", "use_rdma", "devices"),
    [("", True, "ib0,mlx5_1:1"), ("", False, "ib0"), ("all", False, "ib0,mlx5_1:1"), ("mlx5_0:1", True, "mlx5_0:1")],
)
def test_ucx_gets_one_interface_and_active_rdma_ports(interfaces, monkeypatch, tmp_path, selected, use_rdma, devices):
    for device, state in [("mlx5_0", "1: DOWN"), ("mlx5_1", "4: ACTIVE")]:
        (port := tmp_path / device / "ports" / "1").mkdir(parents=True)
        (port / "state").write_text(state)
    monkeypatch.setattr(nixl.rdma_ports, "__defaults__", (tmp_path,))
    monkeypatch.setenv("UCX_NET_DEVICES", selected)
    nixl._select_devices("10.1.0.1", use_rdma)
    assert os.environ["UCX_NET_DEVICES"] == devices


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "0.0.0.0"])
def test_a_store_for_this_machine_leaves_its_port_free_at_other_addresses(host):
    with free_port() as port:
        store = network.serve_store(network.address_towards(host), port)
        assert store.add("count", 3) == 3
        socket.create_server(("127.0.0.2", port)).close()


@pytest.mark.parametrize(
    "text",
    [
        "UCX_NET_DEVICES=ib0 ; the fabric\n",
        "UCX_NET_DEVICES: ib0\n",
        "UCX_NET_DEVICES=eth0\n[Site]\n; UCX_NET_DEVICES=wg0\nUCX_NET_DEVICES = ib0\n",
        "UCX_NET_DEVICES=ib0\n[Other machines]\nCPU model=none such\nUCX_NET_DEVICES=eth0\n",
        "[Other machines]\nCPU model=none such\nUCX_NET_DEVICES=eth0\n[All]\nUCX_NET_DEVICES=ib0\n",
    ],
)
def test_ucx_conf_is_an_ini_file_with_conditional_sections(interfaces, monkeypatch, tmp_path, text):
    (tmp_path / "ucx.conf").write_text(text)
    monkeypatch.setenv("HOME", str(tmp_path))
    nixl._select_devices("10.3.0.1", True)
    assert os.environ["UCX_NET_DEVICES"] == "ib0"


def test_the_files_of_a_site_select_the_interfaces_and_are_checked(interfaces, monkeypatch, tmp_path):
    (tmp_path / ".nccl.conf").write_text("# NCCL_SOCKET_IFNAME=wg0\nNCCL_DEBUG=WARN\nNCCL_SOCKET_IFNAME=eth\n")
    (tmp_path / "ucx.conf").write_text("UCX_NET_DEVICES = mlx5_0:1\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert network.public_addresses("10.1.0.1") == ["11.0.0.1"]
    network.bind_nccl("10.1.0.1")
    nixl._select_devices("10.1.0.1", True)
    assert (os.environ["NCCL_SOCKET_IFNAME"], os.environ["UCX_NET_DEVICES"]) == ("eth", "mlx5_0:1")
