"""hivemind: its Optimizer with local updates and averaging in the background."""

import json
import logging

import hivemind
import torch
from hivemind.p2p import P2P
from hivemind.utils.mpfuture import MPFuture
from torch import nn

from benchmarks.other_libraries.engines.base import Context, Engine

_MATCHMAKING_S = 0.5
"""The guide of hivemind recommends 3 to 5 s; with a single peer on the same machine, less suffices."""
_TIMEOUT_S = 2.0


class _Rounds(logging.Handler):
    """Counts the averaging rounds in the log of the library."""

    made = 0

    def emit(self, record: logging.LogRecord) -> None:
        self.made += record.getMessage().startswith("Averaged parameters with")


def build(model: nn.Module, context: Context) -> Engine:
    """An epoch of the library is `period` steps of all workers."""
    # The import creates locks that forked workers share: a worker killed with a lock would block the others.
    MPFuture.reset_backend()
    P2P._UNIX_SOCKET_PREFIX = f"/unix{context.folder}/"  # otherwise sockets of killed workers remain in /tmp
    first = [] if context.rank == 0 else json.loads(context.read("first"))
    dht = hivemind.DHT(host_maddrs=["/ip4/127.0.0.1/tcp/0"], initial_peers=first, start=True)
    if context.rank == 0:
        context.publish("first", json.dumps([str(address) for address in dht.get_visible_maddrs()]))
    rounds = _Rounds()
    logging.getLogger("hivemind.optim.state_averager").addHandler(rounds)

    def local(parameters: object) -> torch.optim.Optimizer:
        return context.optimizer(parameters)

    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="peers",
        batch_size_per_step=context.batch_size,
        target_batch_size=context.batch_size * context.period * context.workers,
        params=model.parameters(),
        optimizer=local,
        use_local_updates=True,
        delay_state_averaging=True,
        matchmaking_time=_MATCHMAKING_S,
        averaging_timeout=_TIMEOUT_S,
        averager_opts={"target_group_size": context.workers, "request_timeout": 0.8 * _MATCHMAKING_S},
        tracker_opts={"default_refresh_period": 0.3, "min_refresh_period": 0.1, "max_refresh_period": 1.0},
        verbose=True,
    )

    def close() -> None:
        optimizer.shutdown()
        dht.shutdown()

    return Engine(model, optimizer, met=lambda: rounds.made, close=close)
