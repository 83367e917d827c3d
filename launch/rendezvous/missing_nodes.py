"""Reports which nodes torchrun's rendezvous is waiting for, since torchrun waits silently for up to 15 minutes."""

import contextlib
import os
import threading
from argparse import Namespace
from collections.abc import Iterator

from gosgd.launch.diagnosis.local_ranks import child_pids
from gosgd.launch.diagnosis.patience import HangTimeouts
from gosgd.launch.errors import print_message
from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.tcp_store import StoreClient, StoreLostError


@contextlib.contextmanager
def report_missing_nodes(options: Namespace) -> Iterator[None]:
    """Wrap a torchrun call, and report the missing nodes if no worker has started within the hang timeout."""
    timeout_s = HangTimeouts.from_environment().seconds

    def warn_if_not_started() -> None:
        if not child_pids(os.getpid()):
            print_message(f"the job has not started after {timeout_s:.0f} s; {_describe_wait(options)}")

    timer = threading.Timer(timeout_s, warn_if_not_started)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _describe_wait(args: Namespace) -> str:
    from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint
    from torch.distributed.run import get_rdzv_endpoint, parse_min_max_nnodes

    address = Address(*parse_rendezvous_endpoint(get_rdzv_endpoint(args), default_port=29400))  # type: ignore[no-untyped-call]
    min_nodes, _ = parse_min_max_nnodes(args.nnodes)
    # In a static rendezvous, each node writes this key once it connects. Node 0 hosts the store.
    keys = {node: f"{args.rdzv_id}/torchelastic/role_info/{node}" for node in range(1, min_nodes)}
    try:
        missing = StoreClient(address).use(lambda store: [node for node in keys if not store.check([keys[node]])])
    except StoreLostError:
        return f"it waits for the first node, which does not answer at {address}"
    if args.rdzv_backend == "static" and missing:
        return f"it waits for the node with --node-rank {', '.join(map(str, missing))} to connect to {address}"
    return f"it waits until {min_nodes} nodes have connected to {address} with --rdzv-id {args.rdzv_id}"
