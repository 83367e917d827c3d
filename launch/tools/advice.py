"""Recommends an exchange method for a cluster, in `gosgd explain` and in docs/guide/choosing_a_method.md."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Literal, NamedTuple

FAST_LINK = 1.5
"""Model copies per step at which an all-reduce among four hosts takes as long as the computation."""
VERY_SLOW_LINK = 0.1
"""Model copies per step. It lies between the links on which gossip (0.125) and `async_diloco` (0.03) were studied."""
MOST_DILOCO_WORKERS = 16
"""An estimate. `async_diloco` sends each packet to all workers, so its lead over gossip shrinks with their number."""
_STUDY = "../results/time_to_accuracy.md"
_LANGUAGE_MODEL = "../results/language_model.md"
Stragglers = Literal["none", "permanent", "random"]


class Cluster(NamedTuple):
    """The number of hosts, the GPUs per host, and the model copies that a host can send during a step."""

    hosts: int
    gpus: int
    copies_per_step: float
    gpus_per_worker: int = 1

    @property
    def workers(self) -> int:
        return self.hosts * self.gpus // self.gpus_per_worker

    @property
    def has_slow_link(self) -> bool:
        return self.hosts > 1 and self.copies_per_step < FAST_LINK

    @property
    def has_very_slow_link(self) -> bool:
        return self.hosts > 1 and self.copies_per_step < VERY_SLOW_LINK


class Recommendation(NamedTuple):
    """One row of the manual's table, in Markdown. `applies` checks only the network."""

    situation: str
    choice: str
    applies: Callable[[Cluster], bool]
    evidence: str = ""
    stragglers: Stragglers | None = None  # the workers for which this row comes first; None for any
    n: Callable[[Cluster], int] | None = None  # the value of N in the texts
    n_formula: str = ""

    def filled_in(self, cluster: Cluster) -> Recommendation:
        if self.n is None:
            return self
        situation, choice = (re.sub(r"\bN\b", str(self.n(cluster)), text) for text in (self.situation, self.choice))
        return self._replace(situation=situation, choice=choice)

    @property
    def exchange_line(self) -> str:
        """The YAML line in `choice`. Rows that only add to another have none."""
        return next(code for code in self.choice.split("`") if code.startswith("exchange: "))


RULES = [
    Recommendation(
        f"a fast network (one host, or at least {FAST_LINK} copies per step) and equally fast workers",
        "DDP: `exchange: {method: fully_sync}`",
        lambda cluster: not cluster.has_slow_link,
        f"[No method is faster]({_STUDY}#equal-workers)",
        stragglers="none",
    ),
    Recommendation(
        "a fast network and some permanently slower GPUs",
        "`exchange: {method: balanced_sync}`, the default of `gosgd run` without `--listen`",
        lambda cluster: not cluster.has_slow_link,
        f"[Ties with GoSGD]({_STUDY}#one-slow-worker), and computes DDP's updates",
        stragglers="permanent",
    ),
    Recommendation(
        "a fast network and random stragglers",
        "`exchange: {method: gosgd, rho: auto}`",
        lambda cluster: not cluster.has_slow_link,
        f"[1.9 times as fast as DDP]({_STUDY}#random-stragglers), and ties with AD-PSGD and Downpour",
        stragglers="random",
    ),
    Recommendation(
        f"a slow network ({VERY_SLOW_LINK} to {FAST_LINK} copies per step)",
        "`exchange: {method: gosgd, rho: auto, wire_dtype: int8}`",
        lambda cluster: cluster.has_slow_link and not cluster.has_very_slow_link,
        f"[Ties with an ideal int8 PerSyn]({_STUDY}#slow-link),"
        f" and is [fastest with stragglers]({_STUDY}#slow-link-and-stragglers)",
    ),
    Recommendation(
        "a slow network, equally fast workers and no quantization",
        "`exchange: {method: persyn, tau: N, blocks: N, overlap_steps: 1}`",
        lambda cluster: cluster.has_slow_link and not cluster.has_very_slow_link,
        f"[Faster than GoSGD in float32]({_STUDY}#slow-link)",
        n=lambda cluster: round(2 / cluster.copies_per_step),
        n_formula=", with N = 2 / copies per step, rounded",
    ),
    Recommendation(
        f"a very slow network (under {VERY_SLOW_LINK} copies per step) and up to {MOST_DILOCO_WORKERS} workers",
        "`exchange: {method: async_diloco}`, or `gosgd run --exchange method=async_diloco`",
        lambda cluster: cluster.has_very_slow_link and cluster.workers <= MOST_DILOCO_WORKERS,
        f"[Faster than GoSGD and blocking DiLoCo]({_LANGUAGE_MODEL}) on a language model with four workers",
    ),
    Recommendation(
        f"a very slow network and more than {MOST_DILOCO_WORKERS} workers",
        "GoSGD with int8 quantization: `exchange: {method: gosgd, rho: auto, wire_dtype: int8}`",
        lambda cluster: cluster.has_very_slow_link and cluster.workers > MOST_DILOCO_WORKERS,
        "Not measured; the traffic of each host grows with the job for `async_diloco`, but not for GoSGD",
    ),
    Recommendation(
        "a slow or very slow network and N identical GPUs per host",
        "in addition, one worker per host: `train.replicate: N`, or `gosgd run --group-size N`",
        lambda cluster: cluster.has_slow_link and cluster.gpus > 1,
        f"[Faster than flat gossip]({_STUDY}#four-nodes)",
        n=lambda cluster: cluster.gpus,
    ),
]


def advice_for(cluster: Cluster) -> list[Recommendation]:
    """Return the rules that apply to a cluster."""
    return [rule for rule in RULES if rule.applies(cluster)]
