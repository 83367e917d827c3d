"""Brings the last weight snapshots of all hosts to the worker that computes the final consensus error.

Which worker that is becomes known only when the others have left. So every worker asks for the snapshots before it
leaves, and none exits until all remote workers have withdrawn their requests.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from gosgd.gossip.communication.transports.remote.final_model_sharing import download_timeout_s
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.remote_member import RemotePeer

_POLL_INTERVAL_S = 0.005


class FinalSnapshots:
    """One worker's request for the snapshots. Create it before the worker leaves the job.

    Args:
        interrupted: polled while waiting. Returning True cancels the wait.
    """

    def __init__(self, transport: MultiHost, interrupted: Callable[[], bool]) -> None:
        self._transport = transport
        self._interrupted = interrupted
        transport.status.set_wants_snapshots(True)

    def download(self) -> None:
        """On the last worker, wait for the snapshots of the remote workers."""
        self._transport.fetch_snapshots()
        self._wait_while(_offers_newer_snapshot)
        self._transport.status.set_wants_snapshots(False)

    def serve(self) -> None:
        """On every other worker, wait until no remote worker needs this worker's snapshot."""
        self._transport.status.set_wants_snapshots(False)
        self._wait_while(lambda remote: remote.status.wants_snapshots)

    def _wait_while(self, is_awaited: Callable[[RemotePeer], bool]) -> None:
        transport = self._transport
        nbytes = len(transport.members()) * transport.spec.dimension * transport.spec.dtype.itemsize
        deadline = time.monotonic() + download_timeout_s(nbytes)
        while not self._interrupted() and time.monotonic() < deadline:
            if not any(is_awaited(remote) and transport.is_present(remote.member) for remote in transport.remotes()):
                return
            time.sleep(_POLL_INTERVAL_S)


def _offers_newer_snapshot(remote: RemotePeer) -> bool:
    return remote.has_newer_snapshot and remote.address is not None and remote.address.published != 0
