"""The first lines of `gosgd explain`: the `exchange` section that suits a cluster, and its step time beside DDP's."""

from __future__ import annotations

from typing import Any

import yaml

from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.jobs.prediction.dry_run import DryRun
from gosgd.launch.tools.advice import Cluster, Stragglers, advice_for
from gosgd.launch.tools.cluster_view import format_seconds, mean_compute_s
from gosgd.trainers.config import RunConfig
from gosgd.utils.byte_sizes import size

_STRAGGLER_SLOWDOWN = 1.2
"""Workers count as unequal if waiting for the slowest one makes a step this much longer."""


def recommend(
    run: RunConfig, options: SimulateConfig, flat: FlatParameters | None, bytes_per_s: float
) -> dict[str, Any]:
    """Return the model copies that a host can send per step, and the advice for them with the best row first."""
    dry_run = DryRun(run, FullySyncConfig(), options, flat)
    gpus = dry_run.cluster.workers_per_node * dry_run.cluster.processes
    bytes_per_s *= min(1, gpus / options.links_per_node)  # a network card without a GPU is unused
    step_s = mean_compute_s(run, options)
    copies_per_step = bytes_per_s * step_s / dry_run.simulated_bytes(dry_run.flat.vector.nbytes)
    cluster = Cluster(dry_run.cluster.nodes, gpus, copies_per_step, dry_run.cluster.processes, run.train.shard > 1)
    stragglers = _find_stragglers(dry_run)
    rules = [rule.filled_in(cluster) for rule in advice_for(cluster)]
    rules.sort(key=lambda rule: rule.stragglers not in (None, stragglers))
    rules.sort(key=lambda rule: bool(rule.optimizers) and getattr(run.optimizer, "name", None) not in rule.optimizers)
    advice = [{"situation": rule.situation, "choice": rule.choice} for rule in rules]
    return {
        "bytes_per_s": bytes_per_s,
        "step_s": step_s,
        **cluster._asdict(),
        "exchange": rules[0].exchange_line,
        "advice": advice,
    }


def _find_stragglers(dry_run: DryRun) -> Stragglers:
    limit_s = _STRAGGLER_SLOWDOWN * dry_run.mean_step_s.mean()
    slowest_s = dry_run.mean_step_s.max()
    if dry_run.sampled_step_s.max(1).mean() > _STRAGGLER_SLOWDOWN * slowest_s:
        return "random"
    return "permanent" if slowest_s > limit_s else "none"


def recommended_options(link: dict[str, Any]) -> MethodConfig:
    section = yaml.safe_load(link["exchange"])["exchange"]
    options: MethodConfig = METHODS.config(section["method"]).of(**section)
    return options


def format_recommendation(link: dict[str, Any], estimates: dict[str, Any]) -> list[str]:
    """Return the recommendation, whose first paragraph is valid YAML, then its reason and the other advice."""
    lines = [link["exchange"]]
    if estimates["recommended"]["step_s"] is not None:
        step_s, ddp_s = (format_seconds(estimates[key]["step_s"]) for key in ("recommended", "ddp"))
        lines.append(f"# predicted: {step_s} s per step, and {ddp_s} s with DDP")
    best, *others = link["advice"]
    return [*lines, "", describe_link(link), f"This is the choice for {best['situation']}.", *format_advice(others)]


def describe_link(link: dict[str, Any]) -> str:
    return (
        f"{size(link['bytes_per_s'])}/s can transfer {link['copies_per_step']:.3g} copies of the weights in a"
        f" step of {link['step_s']:.3g} s."
    )


def format_advice(rules: list[dict[str, str]]) -> list[str]:
    return [f"With {rule['situation']}, choose\n  {rule['choice']}" for rule in rules]
