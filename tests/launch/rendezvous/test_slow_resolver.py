"""torch's store does reverse DNS lookups, which are slow with some resolvers."""

import socket
import subprocess
import threading
from functools import partial
from pathlib import Path

import pytest
from support.commands import Command, environment
from support.interpreters import inside

from benchmarks.common.network_namespaces import network, why_none
from gosgd.launch.rendezvous import tcp_store
from gosgd.launch.rendezvous.address import Address

LOOKUP_S = 1.1
"""The store server makes two such lookups, which together exceed the timeout for its first response."""
NO_SUCH_NAME = b"\x81\x83"


def answer_slowly(resolver):
    while True:
        query, client = resolver.recvfrom(512)
        threading.Timer(LOOKUP_S, resolver.sendto, [query[:2] + NO_SUCH_NAME + query[4:], client]).start()


def use_a_store(arguments):
    """Serve and use a TCP store with a local DNS resolver that is slower than the store's response timeout."""
    Path("resolv.conf").write_text("nameserver 127.0.0.1\n")
    subprocess.run(["mount", "--bind", "resolv.conf", "/etc/resolv.conf"], check=True)
    resolver = socket.socket(type=socket.SOCK_DGRAM)
    resolver.bind(("127.0.0.1", 53))
    threading.Thread(target=answer_slowly, args=[resolver], daemon=True).start()
    tcp_store._RESPONSE_TIMEOUT_S = 1.0
    address = Address(arguments[0], 29400)
    with tcp_store.serve(address):
        print(tcp_store.StoreClient(address).use(lambda store: store.add("count", 7)))
    return 0


@pytest.mark.slow
@pytest.mark.skipif(bool(why_none()), reason=why_none())
def test_store_connects_despite_slow_dns_resolver(tmp_path):
    with network(1) as net:
        program = partial(inside, net.names[0], use_a_store)
        with Command(tmp_path, [net.addresses[0]], environment(), program) as process:
            assert process.wait() == 0, process.output(1)
            assert process.output(0) == "7\n"
