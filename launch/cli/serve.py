"""`gosgd serve`: run a standalone rendezvous server for a multi-host job.

examples:
  gosgd serve 10.0.0.1:29400
  gosgd train job.yaml --listen 10.0.0.1:29400    on the first host that trains
  gosgd train --join 10.0.0.1:29400               on the others
"""

import time
from argparse import ArgumentParser, Namespace

from gosgd.launch.errors import DONE

_POLL_INTERVAL_S = 0.2


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "address", metavar="HOST:PORT", help="address to listen on; all hosts of the job must be able to reach it"
    )


def run(args: Namespace) -> int:
    """Run a `TCPStore` for rendezvous until interrupted. Clients encrypt their values, so the server needs no key."""
    from gosgd.launch.rendezvous.address import Address
    from gosgd.launch.rendezvous.tcp_store import serve
    from gosgd.launch.supervisor.interruption import StopSignalRecorder

    address = Address.parse(args.address, "gosgd serve")
    with StopSignalRecorder() as interruption, serve(address):
        print(f"serving {address}; start a job with --listen {address}", flush=True)
        while not interruption.signal:
            time.sleep(_POLL_INTERVAL_S)
    return DONE
