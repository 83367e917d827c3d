"""Lets a worker thread of `run_workers` join a job that is already running."""

from benchmarks.common.worker_threads import pass_time, start, start_clock
from gosgd.gossip.communication.membership.member import State


def start_or_join(exchange, joins_after):
    """Start an initial worker immediately. Any other worker joins after the simulated time of `joins_after` steps."""

    def let_peers_answer():
        if exchange.status.state == State.JOINING:
            pass_time(exchange)
        return False

    if exchange.job.rank < exchange.job.workers:
        start(exchange)
    else:
        start_clock(exchange)
        pass_time(exchange, joins_after)
        exchange.start(interrupted=let_peers_answer)
