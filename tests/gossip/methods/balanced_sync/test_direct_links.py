"""The TCP mesh of `balanced_sync` tolerates clients that are not workers, such as a health check."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count

import pytest

from gosgd.gossip.methods.balanced_sync.direct_links import DirectLinks


@pytest.mark.parametrize("greeting", [b"", b"GET /", b"GET /health HTTP/1.1 and more"])
@pytest.mark.parametrize("disconnects", [False, True])
def test_unrelated_client_does_not_keep_workers_from_connecting(greeting, disconnects):
    timeouts = count()

    def check_liveness():
        assert next(timeouts) < 300, "a worker waits for the unrelated client"

    first, second = (DirectLinks(rank, "127.0.0.1", check_liveness, 0.1) for rank in range(2))
    with closing(first), closing(second), socket.create_connection(first.endpoint[:2]) as client:
        client.sendall(greeting)
        if disconnects:
            client.close()
        for links in (second, first):
            links.connect([first.endpoint, second.endpoint])
        with ThreadPoolExecutor() as pool:
            assert list(pool.map(DirectLinks.gather, (first, second), (b"a", b"b"))) == [[b"a", b"b"]] * 2
