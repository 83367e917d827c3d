"""Recommends an exchange method for a cluster, in `gosgd explain` and in docs/guide/choosing_a_method.md."""

import math
import re
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import yaml

from gosgd.gossip.compression.ddp_options import PowerSGDOptions, ReducedBucket
from gosgd.gossip.methods.async_diloco.matrices import declared_matrices
from gosgd.launch.jobs.prediction.dry_run import DryRun
from gosgd.launch.jobs.prediction.placeholder_weights import trained_part
from gosgd.trainers.models.pretrained import PretrainedConfig

FAST_LINK = 1.5
"""Model copies per step at which an all-reduce among four hosts takes as long as the computation."""
VERY_SLOW_LINK = 0.2
"""Model copies per step. An estimate, between the links of the language-model study (0.03 and 0.25)."""
MOST_DILOCO_WORKERS = 16
"""An estimate. Compressed PerSyn and `async_diloco` connect all pairs of workers, and were studied with eight."""
_MAX_PERIOD = 16
"""An estimate. Plain averaging was studied only with periods up to 8."""
_POWERSGD_RANKS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)
_POWERSGD_STEPS = 0.5
"""The time of PowerSGD's all-reduces in the language-model study, in steps. A lower rank may learn less."""
_FLOP_PER_WEIGHT_AND_WIDTH = 25
"""The five Newton-Schulz iterations take 300 x width^3 FLOP for a transformer block of 12 x width^2 weights."""
ORTHOGONALIZATION_FLOPS = 100e12
"""An estimate of a data-centre GPU's speed in bfloat16 matrix products, per second."""
_MAX_ORTHOGONALIZATION_STEPS = 0.25
"""An estimate. `async_diloco` learns almost as well, and orthogonalizes at most once in six steps."""
_BITS = {None: 32, "int8": 8.5, "int4": 4.25, "int2": 2.125, "sign": 1}
_STUDY = "../results/time_to_accuracy.md"
_LANGUAGE_MODEL = "../results/language_model.md"
_ORTHOGONAL_UPDATES = "../results/orthogonal_updates.md"
Stragglers = Literal["none", "permanent", "random"]


class Cluster(NamedTuple):
    """The number of hosts, the GPUs per host, and the model copies that a host can send during a step."""

    hosts: int
    gpus: int
    copies_per_step: float
    gpus_per_worker: int = 1
    is_sharded: bool = False
    powersgd_rank: int | None = None  # None if the model's shapes are unknown
    orthogonalization_steps: float | None = None  # the time of `train.orthogonalize`; None if it is not advised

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
    """A configuration, and its row of the manual's table in Markdown. `applies` checks only the network."""

    situation: str
    choice: str
    applies: Callable[[Cluster], bool]
    evidence: str = ""
    stragglers: Stragglers | None = None  # the workers for which this row comes first; None for any
    n: Callable[[Cluster], int] | None = None  # the value of N in the texts
    n_formula: str = ""
    optimizers: tuple[str, ...] = ()  # those with which this row comes first; empty for any
    exchange: dict[str, Any] | None = None  # None in a row that only adds to another
    fitted: Callable[[Cluster], dict[str, Any]] | None = None  # the options of `exchange` that depend on the cluster

    def filled_in(self, cluster: Cluster) -> Recommendation:
        if self.fitted is not None:
            rule = self._replace(exchange=(self.exchange or {}) | self.fitted(cluster))
            return rule._replace(choice=self.choice.replace(self.exchange_line, rule.exchange_line))
        if self.n is None:
            return self
        situation, choice = (re.sub(r"\bN\b", str(self.n(cluster)), text) for text in (self.situation, self.choice))
        return self._replace(situation=situation, choice=choice)

    @property
    def exchange_line(self) -> str:
        return yaml_line("exchange", self.exchange or {})


def yaml_line(section: str, options: dict[str, Any]) -> str:
    return f"{section}: {yaml.safe_dump(options, default_flow_style=True, sort_keys=False, width=math.inf).strip()}"


def _suits_persyn(cluster: Cluster) -> bool:
    has_few_workers = cluster.workers <= MOST_DILOCO_WORKERS
    return cluster.has_very_slow_link and has_few_workers and _one_bit_period(cluster) <= _MAX_PERIOD


def orthogonalization_steps(dry_run: DryRun, has_model: bool, step_s: float) -> float | None:
    """Return the time of `train.orthogonalize` in steps. If it is not given, assume a transformer of the model's size.

    Return None if that is too long, if the job would reject the key, or if it fine-tunes, where the gain is small.
    """
    run, flat = dry_run.run, dry_run.flat
    is_fine_tuning = isinstance(run.model, PretrainedConfig) or run.train.init_from is not None
    if run.train.shard > 1 or is_fine_tuning or (has_model and not declared_matrices(flat)):
        return None
    parameters = dry_run.simulated_bytes(flat.vector.nbytes) / flat.vector.element_size()
    width = 2 * math.pow(parameters, 1 / 3)  # that of a transformer which is about 100 times as wide as it is deep
    estimate_s = _FLOP_PER_WEIGHT_AND_WIDTH * width * parameters / ORTHOGONALIZATION_FLOPS
    steps = (dry_run.options.orthogonalize_time or estimate_s) / step_s
    return steps if steps <= _MAX_ORTHOGONALIZATION_STEPS else None


def _one_bit_period(cluster: Cluster) -> int:
    """Return the steps in which a host's link carries its workers' all-reduce of one bit per float32 weight."""
    return math.ceil(_steps_per_bit(cluster))


def _steps_per_bit(cluster: Cluster) -> float:
    return 2 * (1 - 1 / cluster.hosts) * (cluster.workers / cluster.hosts) / 32 / cluster.copies_per_step


def fitting_powersgd_rank(dry_run: DryRun, bytes_per_step: float) -> int | None:
    """Return the highest rank whose bfloat16 all-reduces take half a step, on links that carry these bytes in one."""
    if not dry_run.knows_shapes:
        return None

    trained = trained_part(dry_run.flat).parameters

    def fits(rank: int) -> bool:
        hook = PowerSGDOptions(name="powersgd", rank=rank, dtype="bfloat16")
        nbytes = sum(dry_run.powersgd_bytes(hook, ReducedBucket(trained, hook.start_step)))
        return 2 * (1 - 1 / dry_run.cluster.nodes) * nbytes <= _POWERSGD_STEPS * bytes_per_step

    return max(filter(fits, _POWERSGD_RANKS), default=1)


def _powersgd_settings(rank: int | str) -> dict[str, Any]:
    return {"method": "fully_sync", "compress": {"name": "powersgd", "rank": rank, "dtype": "bfloat16"}}


def gosgd_settings(cluster: Cluster) -> dict[str, Any]:
    return {"method": "gosgd", "rho": "auto", **({"compress": "modulo"} if cluster.has_slow_link else {})}


def persyn_settings(cluster: Cluster, stragglers: Stragglers) -> dict[str, Any]:
    """Return the shortest period of at least two steps that the link allows, with as many bits as fit into it."""
    tau = max(2, _one_bit_period(cluster))
    compress = next(name for name, bits in _BITS.items() if bits * _steps_per_bit(cluster) <= tau)
    # Blocks arrive sooner, but make the workers wait for each other in every step.
    overlap = (
        {"blocks": min(tau, _MAX_PERIOD), "overlap_steps": math.ceil(tau / _MAX_PERIOD)}
        if stragglers == "none"
        else {"overlap_steps": tau}
    )
    return {"method": "persyn", "tau": tau, **overlap, **({"compress": compress} if compress else {})}


_TEMPLATES = [
    Recommendation(
        f"a fast network (one host, or at least {FAST_LINK} copies per step) and equally fast workers",
        "DDP: `{}`",
        lambda cluster: not cluster.has_slow_link,
        f"[Ties for first]({_STUDY}#fast-network)",
        stragglers="none",
        exchange={"method": "fully_sync"},
    ),
    Recommendation(
        "a fast network and some permanently slower GPUs",
        "`{}`, the default of `gosgd run` without `--listen`",
        lambda cluster: not cluster.has_slow_link,
        f"[Ties with GoSGD]({_STUDY}#one-slow-worker), and computes DDP's updates",
        stragglers="permanent",
        exchange={"method": "balanced_sync"},
    ),
    Recommendation(
        "a fast network and random stragglers",
        "`{}`",
        lambda cluster: not cluster.has_slow_link,
        f"[1.8 times as fast as plain DDP]({_STUDY}#fast-network), and ties with AD-PSGD and Downpour at every step",
        stragglers="random",
        exchange={"method": "gosgd", "rho": "auto"},
    ),
    Recommendation(
        f"a slow network (under {FAST_LINK} copies per step), up to {MOST_DILOCO_WORKERS} workers, and Adam(W) or SGD"
        " without orthogonalized updates",
        "`{}`, or `gosgd run --exchange method=async_diloco`",
        lambda cluster: cluster.has_slow_link and cluster.workers <= MOST_DILOCO_WORKERS,
        f"[First with plain AdamW]({_LANGUAGE_MODEL}#plain-adamw); not measured with SGD",
        optimizers=("adam", "adamw", "sgd"),
        exchange={"method": "async_diloco"},
    ),
    Recommendation(
        f"a very slow network (under {VERY_SLOW_LINK} copies per step) and up to {MOST_DILOCO_WORKERS} equally fast"
        " workers",
        "`{}`",
        _suits_persyn,
        f"[First with Muon]({_LANGUAGE_MODEL}#muon), also [on real links]({_LANGUAGE_MODEL}#wall-clock-time)",
        stragglers="none",
        n_formula=f", if `gosgd explain` finds an N up to {_MAX_PERIOD}. It uses more bits if they fit",
        exchange={
            "method": "persyn",
            "tau": "N",
            "blocks": "N",
            "overlap_steps": 1,
            "compress": "sign",
            "evaluate": "global",
        },
        fitted=lambda cluster: persyn_settings(cluster, "none"),
    ),
    Recommendation(
        f"a slow network (under {FAST_LINK} copies per step), also with stragglers",
        "`{}`",
        lambda cluster: cluster.has_slow_link,
        f"[First or tied]({_LANGUAGE_MODEL}) with Muon or orthogonalized AdamW and"
        " [four micro-batches](#micro-batches), except in the row above",
        exchange={"method": "gosgd", "rho": "auto", "compress": "modulo"},
    ),
    Recommendation(
        f"a slow network of at least {VERY_SLOW_LINK} copies per step, if all workers must keep the same weights",
        "DDP with PowerSGD: `{}`",
        lambda cluster: cluster.has_slow_link and not cluster.has_very_slow_link,
        f"[The best baseline]({_LANGUAGE_MODEL}) at 1 Gbit/s, but behind GoSGD and `async_diloco`",
        stragglers="none",
        n_formula=(
            f", where N is the highest rank up to {_POWERSGD_RANKS[-1]} whose all-reduces take at most half a step."
            " `gosgd explain` finds it if it knows the model's shapes"
        ),
        optimizers=("adam", "adamw"),  # with Muon, it would otherwise come before `async_diloco`
        exchange=_powersgd_settings("N"),
        fitted=lambda cluster: _powersgd_settings(cluster.powersgd_rank or "N"),
    ),
    Recommendation(
        "a slow network and N identical GPUs per host",
        "in addition, one worker per host: `train.replicate: N`, or `gosgd run --group-size N`",
        lambda cluster: cluster.has_slow_link and cluster.gpus > 1,
        f"[Faster than flat gossip]({_STUDY}#four-nodes)",
        n=lambda cluster: cluster.gpus,
    ),
    Recommendation(
        "any network, Adam(W), and training from scratch without sharding",
        "in addition, `train.orthogonalize: true`",
        lambda cluster: cluster.orthogonalization_steps is not None,
        f"[Helps GoSGD and DDP]({_ORTHOGONAL_UPDATES})",
        n_formula=f", if `gosgd explain` finds that it adds at most {_MAX_ORTHOGONALIZATION_STEPS:.0%} to a step",
    ),
]
RULES = [rule._replace(choice=rule.choice.format(rule.exchange_line)) for rule in _TEMPLATES]


def advice_for(cluster: Cluster) -> list[Recommendation]:
    """Return the rules that apply to a cluster."""
    return [rule for rule in RULES if rule.applies(cluster)]
