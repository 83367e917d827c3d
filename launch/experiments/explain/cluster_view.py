"""Predicted inter-node traffic and step time of a job compared with DDP, for `gosgd explain`."""

import math
import statistics
from collections.abc import Iterator
from typing import Any

from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping_config import (
    COSTLY_SHARE,
    OverlappingConfig,
    could_evaluate_global_weights,
    global_evaluation_advice,
)
from gosgd.gossip.simulation.cluster import SimulatedCluster
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.jobs.cluster_prediction import step_cost
from gosgd.launch.jobs.prediction.dry_run import DryRun, StepCost
from gosgd.launch.jobs.prediction.start_and_finish import start_and_finish_s
from gosgd.launch.jobs.prediction.timeouts import MAX_TIMEOUT_S, advised_timeout, timeout_of
from gosgd.launch.output import table
from gosgd.trainers.config import RunConfig
from gosgd.utils.byte_sizes import size
from gosgd.utils.durations import format_duration
from gosgd.utils.errors import UserError

_SAMPLED_STEPS = 60
_ROW_TITLES = {"recommended": "recommended", "this": "this job", "ddp": "DDP"}
_ROW_KEYS = "inter_node_bytes", "relative_bytes", "step_s", "start_s", "finish_s"


def estimate_costs(
    run: RunConfig,
    exchange: MethodConfig | None,
    options: SimulateConfig,
    flat: FlatParameters | None,
    recommended: MethodConfig | None = None,
) -> dict[str, Any]:
    """Predict the inter-node bytes and the time per step for DDP, and for each method that is not None."""
    cluster = SimulatedCluster(options, run.run.workers, run.train.processes)
    model_bytes = options.model_bytes or (flat and flat.vector.nbytes)
    notes = []
    if not model_bytes:
        notes.append("bytes and time need the size of the weights; set --model-size")
    elif run.train.shard > 1:
        notes.append("the time is unknown, because the timing model does not cover train.shard")
    elif run.simulate is None and options.bandwidth is None and cluster.nodes > 1:
        notes.append("the time needs --bandwidth and --step-time, or a simulate section")
    knows_step_time = not notes
    ddp = FullySyncConfig()
    ddp_cost = step_cost(DryRun(run, ddp, options, flat), ddp)

    def estimate(key: str, method: MethodConfig) -> dict[str, Any]:
        row: dict[str, Any] = dict.fromkeys(_ROW_KEYS)
        dry_run = DryRun(run, method, options, flat)
        if knows_step_time:
            row["start_s"], row["finish_s"] = start_and_finish_s(dry_run, method) or (None, None)
            row["evaluation_s"] = _evaluation_s(method, dry_run.flat, row["finish_s"])
        try:
            cost = ddp_cost if method == ddp else step_cost(dry_run, method)
        except UserError as error:
            notes.append(f"cannot predict {_ROW_TITLES[key]}: {error}")
            return row
        if cost.note:
            notes.append(cost.note)
        if knows_step_time and key == "this":
            notes.extend(_warnings(method, cost, row["finish_s"] or 0.0))
            if row["evaluation_s"] and 0 < run.run.eval_every < (run.train.steps or math.inf):
                notes.extend(_evaluation_notes(method, row["evaluation_s"], run.run.eval_every, cost.step_s))
        return row | {
            "inter_node_bytes": cost.node_bytes if model_bytes else None,
            "relative_bytes": cost.node_bytes / ddp_cost.node_bytes if ddp_cost.node_bytes else None,
            "bytes_are_upper_bound": cost.bytes_are_upper_bound,
            "period": cost.period,
            "step_s": cost.step_s if knows_step_time else None,
        }

    methods = {"recommended": recommended, "this": exchange, "ddp": ddp}
    rows = {key: estimate(key, method) for key, method in methods.items() if method is not None}
    if any(row.get("bytes_are_upper_bound") for row in rows.values()):
        notes.append("<=: cannot predict these bytes, which depend on the timing; train with a simulate section")
    if model_bytes and flat is None:
        notes.append("the weights are assumed to be float32 parameters")
    return {
        "nodes": cluster.nodes,
        "gpus_per_node": cluster.workers_per_node * cluster.processes,
        "model_bytes": model_bytes,
        "compute_s": mean_compute_s(run, options),
        "this": dict.fromkeys(_ROW_KEYS),
        **rows,
        "notes": notes,
    }


def mean_compute_s(run: RunConfig, options: SimulateConfig) -> float:
    workers = run.run.workers
    step_times = StepTimes(options.model_copy(update={"jitter": 0.0}), workers, run.seed)
    return statistics.mean(step_times.of(rank, step) for rank in range(workers) for step in range(_SAMPLED_STEPS))


def _warnings(method: MethodConfig, cost: StepCost, finish_s: float) -> Iterator[str]:
    if cost.skipped:
        yield f"the links are saturated: GoSGD skips {cost.skipped:.0%} of its messages between nodes"
    transfer_s = max(cost.longest_exchange_s, finish_s)
    if cost.longest_exchange_s and (timeout_s := advised_timeout(method, transfer_s)):
        fix = f"set exchange.timeout_s={timeout_s}" if timeout_s <= MAX_TIMEOUT_S else "use a faster link"
        yield (
            f"warning: a transfer of this job takes {format_duration(transfer_s)}, and may time out after"
            f" {timeout_of(method):g} s; {fix}"
        )


def _evaluation_s(method: MethodConfig, flat: FlatParameters, finish_s: float) -> float | None:
    """Return how long `persyn`, `matrix` or `diloco` wait for an evaluation's all-reduce, which is that of the end."""
    if not isinstance(method, OverlappingConfig):
        return None
    buffer_share = 1 - flat.parameter_size / flat.dimension
    return finish_s * buffer_share if method.evaluates_global_weights() else finish_s


def _evaluation_notes(method: MethodConfig, transfer_s: float, interval: int, step_s: float) -> Iterator[str]:
    total_s = step_s + transfer_s / interval
    yield (
        f"an evaluation transfers weights for up to {format_duration(transfer_s)}; with run.eval_every={interval},"
        f" this job then takes {format_duration(total_s)} per step"
    )
    share = 1 - step_s / total_s
    if share > COSTLY_SHARE and could_evaluate_global_weights(method):
        yield global_evaluation_advice(share)


def format_number(value: float) -> str:
    return f"{value:,.0f}" if 100 <= value < 10**7 else f"{value:.3g}"


def format_estimates(estimates: dict[str, Any]) -> list[str]:
    title = f"nodes: {estimates['nodes']}, GPUs per node: {estimates['gpus_per_node']}"
    if estimates["model_bytes"]:
        title += f", weights: {size(estimates['model_bytes'])}"
    if estimates["ddp"]["step_s"] is not None:
        title += f", computation: {estimates['compute_s']:.3g} s per step"
    rows = [
        ["predicted", "inter-node bytes per node and step", "relative to DDP", "s per step", "start (s)", "finish (s)"]
    ]
    for key, name in _ROW_TITLES.items():
        nbytes, ratio, *times = values = [estimates.get(key, {}).get(column) for column in _ROW_KEYS]
        if any(value is not None for value in values):
            bound = "<= " if estimates[key].get("bytes_are_upper_bound") else ""
            traffic = "-" if nbytes is None else bound + size(nbytes), "-" if ratio is None else f"{bound}{ratio:.3g}"
            rows.append([f"  {name}", *traffic, *("-" if time is None else format_number(time) for time in times)])
    return ["", title, table(rows), *estimates["notes"], *estimates.get("sources", ())]
