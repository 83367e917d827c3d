"""The first lines of `gosgd explain`: the `exchange` section that suits a cluster, and its step time beside DDP's."""

import itertools
from typing import Any

from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.base import implementation
from gosgd.gossip.methods.custom_code import check_method_options
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.explain.advice import (
    ORTHOGONALIZATION_FLOPS,
    Cluster,
    Stragglers,
    advice_for,
    fitting_powersgd_rank,
    orthogonalization_steps,
    yaml_line,
)
from gosgd.launch.experiments.explain.cluster_view import format_number, mean_compute_s
from gosgd.launch.jobs.prediction.dry_run import DryRun
from gosgd.launch.jobs.yaml_plan import check_parallelism
from gosgd.trainers.config import RunConfig
from gosgd.trainers.optim.optimizers import OPTIMIZERS
from gosgd.utils.byte_sizes import size
from gosgd.utils.durations import format_duration
from gosgd.utils.errors import UserError

_STRAGGLER_SLOWDOWN = 1.2
"""Workers count as unequal if waiting for the slowest one makes a step this much longer."""
_LONGEST_USEFUL_PERIOD = 1000
"""An estimate, in steps: twice the period of the DiLoCo paper."""


def recommend(
    run: RunConfig, options: SimulateConfig, flat: FlatParameters | None, bytes_per_s: float, has_data: bool
) -> tuple[dict[str, Any], RunConfig]:
    """Return the link's model copies per step with the advice for them, and the job that follows the best advice."""
    dry_run = DryRun(run, FullySyncConfig(), options, flat)
    bytes_per_s *= min(1, _gpus_per_host(dry_run) / options.links_per_node)  # a network card without a GPU is unused
    step_s = mean_compute_s(run, options)
    cluster, stragglers = describe(dry_run, bytes_per_s * step_s)
    cluster = cluster._replace(powersgd_rank=fitting_powersgd_rank(dry_run, bytes_per_s * step_s))
    gpus = cluster.gpus
    # The method depends on the number of workers, so choose it after their layout.
    layout = one_worker_per_host(dry_run, cluster, stragglers)
    optimizer = getattr(run.optimizer, "name", None) if has_data else None
    is_assumed = optimizer not in OPTIMIZERS.names()
    if is_assumed or optimizer in ("adam", "adamw"):
        cluster = cluster._replace(orthogonalization_steps=orthogonalization_steps(dry_run, flat is not None, step_s))
    advised_cluster = cluster._replace(gpus_per_worker=gpus) if layout else cluster
    sections: dict[str, Any] = dict(run) | {"simulate": options}
    sections |= {name: sections[name].model_copy(update=changes) for name, changes in layout.items()}
    rules, jobs, errors = [], {}, []
    # Whether `balanced_sync` can divide the batches of a loop shows only when it runs.
    may_divide_batches = run.loop is None or run.exchange.method == "balanced_sync"
    for rule in (rule.filled_in(advised_cluster) for rule in advice_for(advised_cluster)):
        if not may_divide_batches and (rule.exchange or {}).get("method") == "balanced_sync":
            continue
        try:
            if rule.exchange is not None:
                jobs[rule.situation] = _validated(sections | {"exchange": rule.exchange})
            if rule.n is None or sections["train"].replicate == gpus:
                rules.append(rule)
        except ValueError as error:
            errors.append(error)
    if not jobs:
        raise UserError(str(errors[-1]))
    rules.sort(key=lambda rule: (rule.stragglers not in (None, stragglers), rule.stragglers == "none" != stragglers))
    learns_like = "adamw" if is_assumed else optimizer
    if cluster.orthogonalization_steps is not None:  # with `train.orthogonalize`, Muon's methods suit AdamW too
        learns_like = "muon"
    rules.sort(key=lambda rule: bool(rule.optimizers) and learns_like not in rule.optimizers)
    rules.sort(key=lambda rule: rule.exchange is None)
    advice = [{"situation": rule.situation, "choice": rule.choice} for rule in rules]
    if not has_data:
        layout.pop("data", None)
    if run.simulate is None:
        layout.pop("simulate", None)
    link = {
        "bytes_per_s": bytes_per_s,
        "step_s": step_s,
        **cluster._asdict(),
        "exchange": rules[0].exchange_line,
        "estimates_orthogonalization": not options.orthogonalize_time,
        "layout": layout,
        "advice": advice,
        "assumes": [
            "AdamW, because the optimizer is unknown" if is_assumed else f"the optimizer {optimizer}",
            "equally fast workers" if stragglers == "none" else f"{stragglers} stragglers",
            *(["that the loop keeps its batch size per GPU"] if layout and run.loop else []),
        ],
    }
    return link, jobs[rules[0].situation]


def describe(dry_run: DryRun, bytes_per_step: float) -> tuple[Cluster, Stragglers]:
    """Return what the advice depends on, for hosts whose links carry these bytes during a step."""
    copies_per_step = bytes_per_step / dry_run.simulated_bytes(dry_run.flat.vector.nbytes)
    hosts, gpus, is_sharded = dry_run.cluster.nodes, _gpus_per_host(dry_run), dry_run.run.train.shard > 1
    return Cluster(hosts, gpus, copies_per_step, dry_run.cluster.processes, is_sharded), _find_stragglers(dry_run)


def _gpus_per_host(dry_run: DryRun) -> int:
    return dry_run.cluster.workers_per_node * dry_run.cluster.processes


def one_worker_per_host(dry_run: DryRun, cluster: Cluster, stragglers: Stragglers) -> dict[str, dict[str, Any]]:
    """Return the changes that merge each host's workers at the same global batch size, if that is advisable."""
    if not cluster.has_slow_link or stragglers != "none":
        return {}
    run, options = dry_run.run, dry_run.options
    merged = cluster.gpus // cluster.gpus_per_worker
    workers_differ = getattr(run.data, "partition", None) or isinstance(options.step_time, str)
    if merged == 1 or cluster.is_sharded or workers_differ or run.run.workers != cluster.workers:
        return {}
    layout = {"run": {"workers": cluster.hosts}, "train": {"replicate": cluster.gpus}}
    if batch_size := getattr(run.data, "batch_size", None):
        layout["data"] = {"batch_size": merged * batch_size}
    simulate: dict[str, Any] = {"workers_per_node": 1}
    if isinstance(options.step_time, list):  # a host's GPUs now wait for each other
        simulate["step_time"] = list(map(max, itertools.batched(options.step_time, merged, strict=True)))
    return layout | {"simulate": simulate}


def _validated(sections: dict[str, Any]) -> RunConfig:
    run = RunConfig.model_validate(sections)
    method = METHODS.get(run.exchange.method)
    check_method_options(method, run.exchange, run.run.workers)
    check_parallelism(run, implementation(method, run.exchange), run.exchange)
    return run


def _find_stragglers(dry_run: DryRun) -> Stragglers:
    limit_s = _STRAGGLER_SLOWDOWN * dry_run.mean_step_s.mean()
    slowest_s = dry_run.mean_step_s.max()
    if dry_run.sampled_step_s.max(1).mean() > _STRAGGLER_SLOWDOWN * slowest_s:
        return "random"
    return "permanent" if slowest_s > limit_s else "none"


def format_recommendation(link: dict[str, Any], estimates: dict[str, Any]) -> list[str]:
    """Return the recommendation, whose first paragraph is valid YAML, then its reason and the other advice."""
    sections = dict(link["layout"])
    if link["orthogonalization_steps"] is not None:
        sections["train"] = sections.get("train", {}) | {"orthogonalize": True}
    lines = [link["exchange"], *(yaml_line(name, changes) for name, changes in sections.items())]
    if estimates["recommended"]["step_s"] is not None:
        step_s, ddp_s = (format_duration(estimates[key]["step_s"]) for key in ("recommended", "ddp"))
        lines.append(f"# predicted: {step_s} per step, and {ddp_s} with DDP")
    if link["orthogonalization_steps"] is not None:
        gpu = (
            f", on a GPU with {ORTHOGONALIZATION_FLOPS / 1e12:g} TFLOP/s" if link["estimates_orthogonalization"] else ""
        )
        lines.append(f"# train.orthogonalize adds about {link['orthogonalization_steps']:.0%} to a step{gpu}")
    if (period := estimates["recommended"].get("period") or 0) > 1:
        lines.append(f"# a worker sends its weights to another host once in {format_number(period)} steps")
    if period > _LONGEST_USEFUL_PERIOD:
        lines.append("# warning: the workers would hardly train together; use a faster link or a smaller model")
    best, *others = link["advice"]
    return [
        *lines,
        "",
        describe_link(link),
        f"This is the choice for {best['situation']}.",
        f"It assumes {'; '.join(link['assumes'])}.",
        *format_advice(others),
        "These are rules of thumb. `gosgd compare` trains the candidates and DDP's compression hooks on this cluster.",
    ]


def describe_link(link: dict[str, Any]) -> str:
    return (
        f"{size(link['bytes_per_s'])}/s can transfer {link['copies_per_step']:.3g} copies of the weights in a"
        f" step of {link['step_s']:.3g} s."
    )


def format_advice(rules: list[dict[str, str]]) -> list[str]:
    return [f"With {rule['situation']}, choose\n  {rule['choice']}" for rule in rules]
