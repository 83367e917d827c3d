"""Which method suits which GPUs and link. `gosgd explain` and docs/guide/choosing_a_method.md both show these rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

FAST_LINK = 1.5
"""Copies of the weights per step. With four hosts a step of `balanced_sync` then takes 1.3 times as long as its
computation, and `async_diloco` has needed 0.9 to 1.5 times the steps for the same loss."""
MOST_DILOCO_HOSTS = 16
"""The most that were measured. `async_diloco` sends each packet to all hosts, so its lead over gossip shrinks."""


class Cluster(NamedTuple):
    """The hosts of a job.

    Attributes:
        gpus: of each host.
        copies_per_step: copies of the weights that a host can send during a step.
    """

    hosts: int
    gpus: int
    copies_per_step: float

    @property
    def has_slow_link(self) -> bool:
        """Whether waiting for all gradients would cost more than local steps do."""
        return self.hosts > 1 and self.copies_per_step < FAST_LINK


class Recommendation(NamedTuple):
    """One piece of advice. `situation` and `choice` are Markdown."""

    situation: str
    choice: str
    applies: Callable[[Cluster], bool]


RULES = [
    Recommendation(
        f"one host, or a network that can transfer at least {FAST_LINK} copies of the model per step",
        "`exchange: {method: balanced_sync}`, the default of `gosgd run` without `--listen`",
        lambda cluster: not cluster.has_slow_link,
    ),
    Recommendation(
        f"a slow network (under {FAST_LINK} model copies per step) and up to {MOST_DILOCO_HOSTS} hosts",
        "`exchange: {method: async_diloco}`, or `gosgd run --exchange method=async_diloco`",
        lambda cluster: cluster.has_slow_link and cluster.hosts <= MOST_DILOCO_HOSTS,
    ),
    Recommendation(
        f"a slow network (under {FAST_LINK} model copies per step) and more than {MOST_DILOCO_HOSTS} hosts",
        "GoSGD with int8 quantization: `exchange: {method: gosgd, rho: auto, wire_dtype: int8}`, or `gosgd run"
        " --exchange method=gosgd --exchange wire_dtype=int8`",
        lambda cluster: cluster.has_slow_link and cluster.hosts > MOST_DILOCO_HOSTS,
    ),
    Recommendation(
        "a slow network and N identical GPUs per host",
        "in addition, one worker per host: `train.replicate: N` (`train.shard: N` for a large model), or `gosgd run"
        " --group-size N`",
        lambda cluster: cluster.has_slow_link and cluster.gpus > 1,
    ),
]


def advice_for(cluster: Cluster) -> list[Recommendation]:
    """Return the rules that apply to a cluster."""
    return [rule for rule in RULES if rule.applies(cluster)]
