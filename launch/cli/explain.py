"""`gosgd explain`: recommend a method for a cluster, and show a job's step time, traffic and mixing matrix.

examples:
  gosgd explain gpt2 --workers 4 --hosts 4 --bandwidth 200Mbit/s --step-time 1s
  gosgd explain --model-size 4GB --hosts 8 --bandwidth 1Gbit/s --step-time 2s
  gosgd explain job.yaml exchange.rho=0.02 --workers 64
  gosgd explain digits exchange='{method: matrix, schedule: base_graph}' --workers 6 --plot graph.png

With a bandwidth, it starts with a recommended method. That is a rule of thumb; `gosgd compare` trains the candidates.
"""

from __future__ import annotations

import functools
import json
import math
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gosgd.launch.argument_parser import add_config_arguments
from gosgd.launch.cli import cluster_options
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.output import check_plot_file, remove_on_write_error
from gosgd.utils.byte_sizes import size as format_size
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.configs import LoadedConfig
    from gosgd.gossip.communication_matrices import Schedule
    from gosgd.gossip.methods import Exchange
    from gosgd.gossip.methods.method_config import MethodConfig
    from gosgd.gossip.simulation.options import SimulateConfig
    from gosgd.gossip.weights.flat_parameters import FlatParameters
    from gosgd.launch.tools.planned_model import PlannedModel
    from gosgd.trainers.config import RunConfig

_MAX_FULL_MATRIX_SIZE = 9
"""Mixing matrices with more rows than this are printed with their middle rows and columns omitted."""
_LEADING_ROWS_SHOWN = 4


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser, required=False)
    cluster_options.add_cluster_options(parser)
    parser.add_argument(
        "--plot", type=Path, metavar="FILE.png", help="save a plot of the communication topology to this file"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def run(args: Namespace) -> int:
    """Print the recommendation and the predicted costs, and then the slower analysis of the job's mixing.

    Raises:
        UserError: the configuration is invalid, or a custom method declares no communication schedule.
    """
    from gosgd.launch.jobs.load_config import exchange_options, locate_errors
    from gosgd.launch.tools.planned_model import PlannedModel, names_files, plan_model

    if args.plot is not None:
        check_plot_file(args.plot)
    loaded, has_step_time = cluster_options.load_job(args)
    job = loaded.config
    method, exchange = exchange_options(loaded)
    exchange = exchange.with_seed(job.seed)
    with locate_errors(loaded, "exchange"):
        warnings = exchange.warnings(job.run.workers)
    for warning in warnings:
        print_message(f"warning: {warning}")
    planned_model = functools.cache(lambda: plan_model(job))
    results: dict[str, Any] = {"workers": job.run.workers, "warnings": warnings, "cluster": None, "link": None}
    if simulate := cluster_options.simulate_section(args, job):
        size_suffices = simulate.model_bytes and (args.config is None or names_files(job))
        model = PlannedModel() if size_suffices else planned_model()
        if args.bandwidth and not simulate.model_bytes and model.flat is None:
            raise UserError(f"--bandwidth needs the size of the weights; set --model-size, or fix this: {model.error}")
        with locate_errors(loaded, "simulate"):
            results |= _predict(args, job, method, exchange, simulate, model.flat)
        if not has_step_time and results["cluster"]["ddp"]["step_s"] is not None:
            results["cluster"]["notes"].append(
                f"a step is assumed to compute for {cluster_options.DEFAULT_STEP_TIME_S:g} s; set --step-time"
            )
        if not args.json:
            print(_format_prediction(results), end="\n\n" if args.config else "\n", flush=True)
    if args.config is not None:
        results |= _analyze(loaded, method, exchange, simulate, planned_model(), args.plot)
    if args.json:
        print(json.dumps(results, indent=2))
    elif args.config is not None:
        print(_format_analysis(results, planned_model().error))
    return DONE


def _predict(
    args: Namespace,
    job: RunConfig,
    method: type[Exchange],
    exchange: MethodConfig,
    simulate: SimulateConfig,
    flat: FlatParameters | None,
) -> dict[str, Any]:
    """Return the recommendation, if bandwidth and model size are known, and the costs on the cluster."""
    from gosgd.gossip.methods.custom_code import custom_class
    from gosgd.launch.tools.cluster_view import estimate_costs
    from gosgd.launch.tools.recommendation import recommend

    link = advised_job = None
    bytes_per_s = args.bandwidth or simulate.bytes_per_s
    if math.isfinite(bytes_per_s) and (flat or simulate.model_bytes):
        link, advised_job = recommend(job, simulate, flat, bytes_per_s, has_data=args.config is not None)
    custom = custom_class(method)
    cluster = estimate_costs(job, None if custom or args.config is None else exchange, simulate, flat)
    if advised_job is not None:
        assert advised_job.simulate is not None
        advised = estimate_costs(advised_job, None, advised_job.simulate, flat, advised_job.exchange)
        cluster["recommended"] = advised["recommended"]
        cluster["notes"] = list(dict.fromkeys(cluster["notes"] + advised["notes"]))
    if link and exchange.local_patterns():
        cluster["notes"].append(
            "warning: the recommendation omits exchange.local, which needs a method with local steps"
        )
    if custom:
        cluster["notes"].append(f"cannot predict this job: the class {custom.__name__} has no cost model")
    if args.hosts is not None and cluster["nodes"] != args.hosts:
        cluster["notes"].append(
            f"warning: {job.run.workers} workers fill only {cluster['nodes']} of {args.hosts} equal hosts; set"
            f" --workers to a multiple of {args.hosts}"
        )
    return {"link": link, "cluster": cluster}


def _format_prediction(results: dict[str, Any]) -> str:
    from gosgd.launch.tools.cluster_view import format_estimates
    from gosgd.launch.tools.recommendation import format_recommendation

    link, cluster = results["link"], results["cluster"]
    return "\n".join([*(format_recommendation(link, cluster) if link else []), *format_estimates(cluster)]).lstrip()


def _analyze(
    loaded: LoadedConfig[RunConfig],
    method: type[Exchange],
    exchange: MethodConfig,
    simulate: SimulateConfig | None,
    model: PlannedModel,
    plot: Path | None,
) -> dict[str, Any]:
    """Return the job's memory, mixing matrix and consensus error, and draw its topology if `plot` is given."""
    from gosgd.gossip.communication_matrices import (
        combine_rules,
        expected_matrix,
        first_exchange,
        is_sequence_of_matrices,
        spectral_gap,
    )
    from gosgd.gossip.methods.custom_code import custom_class, describe_unmodelled_code
    from gosgd.gossip.methods.method_comparison import alternatives, format_method
    from gosgd.launch.jobs.load_config import locate_errors
    from gosgd.launch.tools import schedule_view

    job, flat = loaded.config, model.flat
    num_workers = job.run.workers
    with locate_errors(loaded, "exchange"):
        schedule = exchange.exchanges(num_workers)
        event, matrix = first_exchange(schedule, num_workers)
        exchanges = combine_rules(schedule, num_workers).exchanges if is_sequence_of_matrices(schedule) else None
    custom_code = describe_unmodelled_code(method, exchange)
    assumption = exchange.assumption()
    if custom_code:
        assumption = (
            f"gosgd explain cannot analyze the mixing of {custom_code}. The results below ignore it.\n"
            "Measure its messages and consensus error with gosgd consensus, which executes it."
        )
    elif custom := custom_class(method):
        declared = (
            f"The results are based on the communication schedule that {custom.__name__} declares; its code is not run."
        )
        assumption = f"{declared} {assumption}".strip()
    memory = _memory(job, exchange, simulate, model)
    if custom_code:
        rows = [{"exchange": format_method(exchange), **dict.fromkeys(("messages", "bytes", "error", "sem", "grows"))}]
    else:
        methods = [(format_method(exchange), exchange), *alternatives(exchange, num_workers)]
        rows = [_method_row(name, options, num_workers, flat, simulate) for name, options in methods]
    if plot is not None:
        matrices = [op.matrix for op in exchanges.moves] if exchanges and exchanges.moves else [matrix]
        with remove_on_write_error(plot):
            schedule_view.draw(
                plot, format_method(exchange) if exchanges else f"{format_method(exchange)}\n{event}", matrices
            )
    return {
        "name": job.name,
        "timed_bytes": simulate and simulate.model_bytes,
        "vector_bytes": memory.get("weights"),
        "memory": memory,
        "processes": job.train.shard,
        "assumption": assumption,
        "event": event,
        "exchange": matrix.tolist(),
        "spectral_gap": spectral_gap(matrix),
        "spectral_gap_step": spectral_gap(expected_matrix(schedule, num_workers)),
        "schedule": exchanges and schedule_view.mixing_stats(exchanges, num_workers),
        "this": rows[0],
        "others": rows[1:],
    }


def _memory(
    job: RunConfig, exchange: MethodConfig, simulate: SimulateConfig | None, model: PlannedModel
) -> dict[str, int]:
    """Return a worker's memory in bytes, by purpose; empty if the model is unknown."""
    from gosgd.launch.jobs.memory_check import add_replica_memory, memory_per_worker
    from gosgd.trainers.simulation import sized_options

    if model.flat is None or model.module is None:
        return {}
    exchange = sized_options(exchange, model.flat.vector, simulate, job.run.workers)
    memory = memory_per_worker(job, exchange, model.flat, model.module.parameters(), model.module)
    return add_replica_memory(memory, job.train.replicate)


def _method_row(
    name: str, config: MethodConfig, workers: int, flat: FlatParameters | None, simulate: SimulateConfig | None
) -> dict[str, Any]:
    from gosgd.gossip.analysis.expected_error import steady_state_error
    from gosgd.gossip.communication_matrices import messages
    from gosgd.trainers.simulation import sized_options

    if flat is not None:
        config = sized_options(config, flat.vector, simulate, workers)
    schedule = config.exchanges(workers)
    sent = messages(schedule, workers)
    stationary_error = steady_state_error(config.for_error_estimate(1 if flat is None else flat.dimension), workers)
    return {
        "exchange": name,
        "messages": sent,
        "bytes": None if flat is None else _bytes_per_step(config, schedule, workers, flat),
        "error": None if stationary_error is None or math.isinf(stationary_error.value) else stationary_error.value,
        "sem": None if stationary_error is None else stationary_error.sem,
        "grows": stationary_error is not None and math.isinf(stationary_error.value),
    }


def _bytes_per_step(config: MethodConfig, schedule: Schedule, workers: int, flat: FlatParameters) -> float:
    from gosgd.gossip.communication_matrices import Mix, messages
    from gosgd.gossip.methods.async_diloco.options import AsyncDiLoCoConfig
    from gosgd.gossip.methods.fully_sync import FullySyncConfig
    from gosgd.gossip.methods.gosgd.options import GoSGDConfig
    from gosgd.gossip.methods.matrix.options import MatrixConfig
    from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic
    from gosgd.launch.jobs.prediction.asynchronous import message_spec

    if isinstance(config, GoSGDConfig):
        message_bytes = message_spec(config, flat).message_bytes(for_scaling=False)
    elif isinstance(config, AsyncDiLoCoConfig):  # it quantizes parameters, but not buffers
        message_bytes = config.message_bytes(flat.dimension, flat.vector.dtype, flat.dimension - flat.parameter_size)
    elif isinstance(config, FullySyncConfig) and (hook := config.hook_options()):
        message_bytes = sum(hook.all_reduces(flat.parameters, sys.maxsize)) + flat.vector[flat.parameter_size :].nbytes
    else:
        message_bytes = config.message_bytes(flat.dimension, flat.vector.dtype)
    nbytes = messages(schedule, workers) * message_bytes
    if isinstance(config, MatrixConfig):  # its all-reduce sums 16-bit weights in float32
        for rate, op in (move for rule in schedule for move in rule.moves()):
            if isinstance(op, Mix):
                nbytes += rate * op.vectors / workers * (MixingTraffic.of(op, flat.vector).nbytes - flat.vector.nbytes)
    return nbytes


def format_results(results: dict[str, Any], load_error: str) -> str:
    """Format all results of `--json` at once. The command prints the answer earlier, before it has the analysis."""
    from gosgd.launch.tools.cluster_view import format_estimates
    from gosgd.launch.tools.recommendation import describe_link, format_advice

    lines = [_format_analysis(results, load_error)]
    if cluster := results.get("cluster"):
        lines += format_estimates(cluster)
    if link := results["link"]:
        lines += ["", describe_link(link), *format_advice(link["advice"])]
    return "\n".join(lines)


def _format_analysis(results: dict[str, Any], load_error: str) -> str:
    size = results["vector_bytes"] or results.get("timed_bytes")
    vector = f"weights of {format_size(size)} each" if size else f"weights of unknown size ({load_error})"
    if size and not results["vector_bytes"]:
        vector += " as given; the memory and the bytes below need a model that can be built here"
    rows = [results["this"], *results["others"]]
    width = max(50, *(len(row["exchange"]) for row in rows))
    lines = [
        f"{results['name']}: {results['workers']} workers, {vector}",
        *_memory_lines(results["memory"], results["processes"]),
        *([results["assumption"]] if results["assumption"] else []),
        "",
        f"K of {results['event']}",
        *format_matrix(results["exchange"]),
        "",
        *_mixing_rate_lines(results),
        "",
        f"{'per worker and step':<{width}}    vectors       bytes   consensus error / (D s^2)",
        *(_format_method_row(row, width) for row in rows),
        "",
        "Consensus error: long-run mean of sum_m ||w_m - mean||^2 for workers of equal speed and messages merged at",
        "once; D elements, s^2 the variance of one local update of a coordinate. Simulated where no formula is known.",
    ]
    return "\n".join(lines)


def _mixing_rate_lines(results: dict[str, Any]) -> list[str]:
    from gosgd.launch.tools import schedule_view

    if results["schedule"]:
        return schedule_view.format_stats(results["schedule"])
    return [
        f"spectral gap of this exchange {results['spectral_gap']:.4g},"
        f" of the expected matrix of one step of every worker {results['spectral_gap_step']:.4g}"
    ]


def _memory_lines(memory: dict[str, int], processes: int) -> list[str]:
    if not memory:
        return []
    parts = ", ".join(f"{name} {format_size(count)}" for name, count in memory.items() if count)
    total_bytes = sum(memory.values())
    per_process = (
        f"; {format_size(total_bytes / processes)} in each of its {processes} processes" if processes > 1 else ""
    )
    return [f"memory of a worker without activations and data: {format_size(total_bytes)} ({parts}){per_process}"]


def _format_method_row(row: dict[str, Any], width: int) -> str:
    error = "grows without bound" if row["grows"] else "not known" if row["error"] is None else f"{row['error']:.4g}"
    if row["sem"] is not None:
        error += f" +- {row['sem']:.2g} (simulated)"
    size = "-" if row["bytes"] is None else format_size(row["bytes"])
    messages = "-" if row["messages"] is None else f"{row['messages']:.3g}"
    return f"  {row['exchange']:<{width}} {messages:>8}  {size:>10}   {error}"


def format_matrix(matrix: list[list[float]]) -> list[str]:
    """Format a mixing matrix with row and column labels. The middle of a large matrix is elided."""
    size = len(matrix)
    indices = [*range(size)] if size <= _MAX_FULL_MATRIX_SIZE else [*range(_LEADING_ROWS_SHOWN), size - 1]
    names = ["w~", *(f"w{worker}" for worker in range(1, size))]
    ellipsis = ["..."] if size > _MAX_FULL_MATRIX_SIZE else []

    def format_row(cells: list[str]) -> str:
        return " ".join(f"{cell:>6}" for cell in [*cells[:-1], *ellipsis, cells[-1]])

    lines = [f"  {'':>4} {format_row([names[column] for column in indices])}"]
    lines += [
        f"  {names[row]:>4} {format_row([_format_entry(matrix[row][column]) for column in indices])}" for row in indices
    ]
    if ellipsis:
        lines.insert(-1, f"  {'...':>4}")
    return lines


def _format_entry(value: float) -> str:
    return "." if value == 0 else f"{value:.4g}"
