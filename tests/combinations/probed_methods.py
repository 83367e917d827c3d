"""Every method, update rule and compressor, with the results that theory predicts for the model in probe.py."""

import re
from collections.abc import Callable
from statistics import fmean
from typing import NamedTuple

from probe import LR
from support.commands import ROOT

EXAMPLES = [path for path in ROOT.glob("examples/*.py") if re.search(r"\(gosgd\.\w+Rule\)", path.read_text())]


class Variant(NamedTuple):
    """An `exchange` config section and its expected results. `gain` and `limit` are functions of the worker count.

    Attributes:
        gain: the change of the consensus weights, relative to the workers' mean update. None if it depends on timing.
        limit: the weights to which the workers converge, relative to their initial mean. None if that mean is lost.
        tolerance: the relative tolerance for `gain` and `limit`.
        spread: the workers' remaining distance from their mean, which is about 1 at the start.
        noise: if `limit` is None, how far outside the range of their initial weights the workers may converge.
        scatter: the standard deviation of the gain across coordinates, caused by quantization noise.
        adopts: whether to unfreeze a tensor during training.
    """

    exchange: dict
    gain: Callable[[int], float] | None = lambda workers: 1
    limit: Callable[[int], float] | None = lambda workers: 1
    tolerance: float = 0.01
    spread: float = 0.02
    noise: float = 1e-5
    scatter: float = 0.0
    adopts: bool = False

    def scaled(self, factor):
        return self._replace(gain=factor, limit=factor)


def method(name, **options):
    return Variant({"method": name, **options})


def gossip(rho=1, **options):
    """Return a GoSGD variant. Its tolerance is 5%, as learning-rate compensation ignores deviations below 2%."""
    return method("gosgd", rho=rho, **options)._replace(tolerance=0.05)


def rule(name, schedule="complete", tau=1, **options):
    return method("matrix", schedule=schedule, tau=tau, rule={"name": name, **options})


def diloco(**options):
    variant = rule("gosgd:DiLoCo", tau=2, outer_lr=0.7, outer_momentum=0.5, **options)
    return variant.scaled(lambda workers: 0.7 / (1 - 0.5))


def share_beside_center(workers):
    return workers / (workers + 1)


def relay_gain(workers):
    """Return RelaySum's expected gain on a chain, where a model reaches distance d with a delay of d - 1 steps."""
    return 1 / (1 + fmean(max(0, abs(one - other) - 1) for one in range(workers) for other in range(workers)))


def without_invariant_mean(variant):
    return variant._replace(gain=None, limit=None)


VARIANTS = {
    "none": method("none"),
    "fully_sync": method("fully_sync"),
    "balanced_sync": method("balanced_sync"),
    "persyn": method("persyn", tau=3),
    "streamed_persyn": method("persyn", tau=3, blocks=3, overlap_steps=2),
    "ring": method("matrix", schedule="ring"),
    "streamed_matrix": method("matrix", schedule="one_peer_exponential", tau=2, blocks=2, overlap_steps=2),
    "push_sum": method("matrix", schedule="tiny_components:column_stochastic"),
    "easgd": method("easgd", tau=1).scaled(share_beside_center),
    "async_easgd": method("easgd", tau=1, mode="async").scaled(share_beside_center),
    "downpour": method("downpour", n_push=2, n_fetch=2),
    "downpour_sum": method("downpour", n_push=2, n_fetch=2, server_lr=1).scaled(lambda workers: workers),
    "async_diloco": method("async_diloco", period=3),
    "gosgd": gossip(rho=0.5),
    "gosgd_adopting": gossip()._replace(adopts=True),
    "gosgd_streamed": gossip(blocks=3),
    "gosgd_uniform": gossip(peers="uniform"),
    "gosgd_adaptive": gossip(rho=0.5, peers="adaptive"),
    "gosgd_auto": gossip(rho="auto", max_bandwidth=1000),
    **{f"compress_{name}": gossip(compress=name) for name in ("float16", "bfloat16", "int8")},
    # The probe's workers jump apart within one step, and a 2-bit message then has an error of 0.7 times their distance.
    # test_compressed_gossip.py shows that workers which are apart from the start converge to their mean.
    "compress_modulo": gossip(compress="modulo")._replace(limit=None, noise=0.7, scatter=0.06),
    "ad_psgd": method("p2p", rule="gosgd:AdPsgd", tau=2),
    "ad_psgd_ring": method("p2p", schedule="ring"),
    "ad_psgd_directed": method("p2p", schedule="probe:directed_ring"),
    "tracking": rule("gosgd:GradientTracking", "ring"),
    "choco_sign": rule("gosgd:ChocoSign")._replace(spread=0.1),  # sign compression corrects large entries slowly
    "choco_top_k": rule("gosgd:ChocoTopK", fraction=0.5, gamma=0.5),
    # The proximal term shrinks the distance from the last average by LR * mu in each of the two steps of a round.
    "fedprox": rule("gosgd:FedProx", tau=2, mu=8)._replace(
        gain=lambda _: 1 - 4 * LR, limit=lambda _: (1 - 8 * LR) ** 2
    ),
    "scaffold": rule("gosgd:Scaffold", tau=2),
    "diloco": diloco(),
    "diloco_8_bits": diloco(bits=8)._replace(tolerance=0.02),
    "diloco_4_bits": diloco(bits=4)._replace(tolerance=0.2),  # less exact, as it has no error feedback
    "streaming_diloco": method("diloco", tau=2, blocks=2, overlap_steps=1, outer_momentum=0.5, compress="int4").scaled(
        lambda workers: 0.7 / (1 - 0.5)
    ),
    **{f"persyn_{name}": method("persyn", tau=1, compress=name) for name in ("bfloat16", "int8", "int2")},
    **{f"ring_{name}": method("matrix", schedule="ring", compress=name) for name in ("float16", "int8")},
    # After the probe's workers jump apart, some values wrap around, and each shifts the mean of its group.
    "ring_modulo": method("matrix", schedule="ring", compress="modulo")._replace(limit=None, noise=0.7, scatter=0.03),
    "sparse_loco": method(
        "matrix", schedule="complete", tau=2, blocks=2, compress="int4", rule="sparse_loco:SparseLoCo"
    ),
    "pairs": method("p2p", rule="my_pairs:Pairs", tau=2),
    "a2cid2": method("p2p", rule="peer_rules:A2CiD2", schedule="ring"),
    "gossip_learning": without_invariant_mean(method("p2p", rule="peer_rules:GossipLearning")),
    "staleness_aware": without_invariant_mean(gossip(rule="custom_rules:StalenessAware")),
    "median": rule("custom_rules:Median")._replace(limit=None),
    "relay_sum": rule("relay_sum:RelaySum", "relay_sum:chain")._replace(gain=relay_gain, limit=None),
}
