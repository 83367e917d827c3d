"""Counts the copies of the weights that cross the slow links between hosts, for `gosgd consensus --hosts`."""

import random
import statistics

from gosgd.gossip.communication_matrices import (
    Average,
    DiLoCoUpdate,
    Elastic,
    Mix,
    MixingOp,
    PeerMixing,
    ServerMixing,
    matrix,
    messages,
)
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.gosgd.peer_selection import ADAPTIVE, UNIFORM, chooser
from gosgd.gossip.methods.method_config import MethodConfig

_SAMPLED_PUSHES = 840
"""A multiple of the period of the `exponential` peers, for up to 256 workers."""


def messages_between_hosts(config: MethodConfig, workers: int, hosts: int) -> float:
    """Return the part of `messages` that leaves a host. Consecutive workers share one, and a server has its own."""
    total, per_host = 0.0, workers // hosts
    for rule in config.exchanges(workers):
        if isinstance(rule, ServerMixing):
            total += messages([rule], workers)
        elif isinstance(rule, PeerMixing):
            total += messages([rule], workers) * _share_of_remote_peers(config, workers, per_host)
        elif hosts > 1:
            total += sum(rate * _remote_vectors(op, workers, per_host) for rate, op in rule.moves()) / workers
    return total


def _share_of_remote_peers(config: MethodConfig, workers: int, per_host: int) -> float:
    if not isinstance(config, GoSGDConfig) or config.peers in (UNIFORM, ADAPTIVE):
        return (workers - per_host) / (workers - 1)
    choose, generator = chooser(config.peers), random.Random(0)
    is_remote = []
    for rank in range(workers):
        others = [other for other in range(workers) if other != rank]
        peers = (choose(others, rank, sent, generator) for sent in range(_SAMPLED_PUSHES))
        is_remote += [peer is not None and peer // per_host != rank // per_host for peer in peers]
    return statistics.fmean(is_remote)


def _remote_vectors(op: MixingOp, workers: int, per_host: int) -> float:
    if isinstance(op, DiLoCoUpdate):
        return workers - per_host
    if isinstance(op, Average | Elastic) and len(op.rows) == workers:
        return op.vectors / per_host  # one edge of the all-reduce's ring leaves each host
    mix = op if isinstance(op, Mix) else Mix(range(workers + 1), matrix([op], workers))
    if mix.all_reduce_coefficients is not None:
        return mix.vectors / per_host
    receivers, sources = mix.messages  # rows, of which the first worker also holds row 0
    return int(((receivers - 1) // per_host != (sources.clip(1) - 1) // per_host).sum())
