"""`gosgd explain`: show a job's mixing matrix, spectral gap, traffic and predicted step time.

examples:
  gosgd explain digits
  gosgd explain job.yaml exchange.rho=0.02 --workers 64
  gosgd explain digits exchange='{method: matrix, schedule: base_graph}' --workers 6 --plot graph.png
  gosgd explain gpt --workers 8 --hosts 2 --bandwidth 100Mbit/s --step-time 0.5s
"""

from __future__ import annotations

import json
import math
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gosgd.launch.argument_parser import add_config_arguments, parse_duration
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.output import check_plot_file, remove_on_write_error
from gosgd.launch.tools.advice import Cluster, advice_for
from gosgd.utils.byte_sizes import size as format_size
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.gossip.communication_matrices import Schedule
    from gosgd.gossip.methods.method_config import MethodConfig
    from gosgd.gossip.simulation.options import SimulateConfig
    from gosgd.gossip.weights.flat_parameters import FlatParameters
    from gosgd.trainers.config import RunConfig

_MAX_FULL_MATRIX_SIZE = 9
"""Mixing matrices with more rows than this are printed with their middle rows and columns omitted."""
_LEADING_ROWS_SHOWN = 4
_DEFAULT_STEP_TIME_S = 1.0


def _parse_bandwidth(text: str) -> float:
    """Convert a bandwidth such as `100Mbit/s` or `12.5MB/s` to bytes per second."""
    from gosgd.gossip.simulation.options import parse_bandwidth

    bytes_per_s = parse_bandwidth(text)
    if math.isinf(bytes_per_s):
        raise ArgumentTypeError(f"got {text!r}, expected a bandwidth above 0 such as 100Mbit/s, 1Gbit/s or 12.5MB/s")
    return bytes_per_s


def _parse_step_time(text: str) -> float:
    from gosgd.gossip.simulation.options import parse_seconds

    return parse_seconds(text) or parse_duration(text)


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser)
    parser.add_argument("--workers", type=int, metavar="N", help="worker processes (default: run.workers)")
    parser.add_argument(
        "--bandwidth",
        type=_parse_bandwidth,
        metavar="RATE",
        help="network bandwidth per host, such as 100Mbit/s (default: simulate.bandwidth); also prints a recommended"
        " method",
    )
    parser.add_argument(
        "--step-time",
        type=_parse_step_time,
        metavar="TIME",
        help=f"computation time of a training step (default: simulate.step_time, or {_DEFAULT_STEP_TIME_S:g}s)",
    )
    parser.add_argument(
        "--hosts",
        type=int,
        metavar="N",
        help="number of hosts; prints the inter-node traffic (default: from simulate, or one per worker)",
    )
    parser.add_argument(
        "--plot", type=Path, metavar="FILE.png", help="save a plot of the communication topology to this file"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def run(args: Namespace) -> int:
    """Print the mixing matrix, the communication and memory costs, and the expected consensus error.

    Raises:
        UserError: the configuration is invalid, or a custom method declares no communication schedule.
    """
    from gosgd.gossip.communication_matrices import (
        combine_rules,
        expected_matrix,
        first_exchange,
        is_sequence_of_matrices,
        spectral_gap,
    )
    from gosgd.gossip.methods.custom_code import custom_class, describe_unmodelled_code
    from gosgd.gossip.methods.method_comparison import alternatives, format_method
    from gosgd.launch.jobs.load_config import exchange_options, locate_errors, read_run_config
    from gosgd.launch.tools import cluster_view, schedule_view

    if args.plot is not None:
        check_plot_file(args.plot)
    loaded = read_run_config(args.config, args.overrides, args.workers)
    job = loaded.config
    num_workers = job.run.workers
    _check_network_options(args, job)
    method, exchange = exchange_options(loaded)
    exchange = exchange.with_seed(job.seed)
    with locate_errors(loaded, "exchange"):
        schedule = exchange.exchanges(num_workers)
        event, matrix = first_exchange(schedule, num_workers)
        exchanges = combine_rules(schedule, num_workers).exchanges if is_sequence_of_matrices(schedule) else None
    warnings = exchange.warnings(num_workers)
    custom_code = describe_unmodelled_code(method, exchange)
    assumption = exchange.assumption()
    if custom_code:
        assumption = (
            f"gosgd explain cannot analyze {custom_code}. The memory, matrix and spectral gap below ignore this code.\n"
            "Its traffic and consensus error are unknown; measure them with gosgd consensus, which executes it."
        )
    elif custom := custom_class(method):
        declared = (
            f"The results are based on the communication schedule that {custom.__name__} declares; its code is not run."
        )
        assumption = f"{declared} {assumption}".strip()
    for warning in warnings:
        print_message(f"warning: {warning}")
    simulate = _simulate_section(args, job)
    flat, memory, load_error = _weights_and_memory(job, exchange, simulate)
    with locate_errors(loaded, "simulate"):
        cluster = simulate and cluster_view.estimate_costs(job, None if custom_code else exchange, simulate, flat)
    link = None
    if simulate and cluster and args.bandwidth:
        link = _bandwidth_advice(args.bandwidth, simulate.links_per_node, cluster, load_error)
    if custom_code:
        rows = [{"exchange": format_method(exchange), **dict.fromkeys(("messages", "bytes", "error", "sem", "grows"))}]
    else:
        methods = [(format_method(exchange), exchange), *alternatives(exchange, num_workers)]
        rows = [_method_row(name, options, num_workers, flat, simulate) for name, options in methods]
    results: dict[str, Any] = {
        "name": job.name,
        "workers": num_workers,
        "vector_bytes": memory.get("weights"),
        "memory": memory,
        "processes": job.train.shard,
        "assumption": assumption,
        "event": event,
        "exchange": matrix.tolist(),
        "spectral_gap": spectral_gap(matrix),
        "spectral_gap_step": spectral_gap(expected_matrix(schedule, num_workers)),
        "schedule": exchanges and schedule_view.mixing_stats(exchanges, num_workers),
        "warnings": warnings,
        "this": rows[0],
        "others": rows[1:],
        "cluster": cluster,
        "link": link,
    }
    print(json.dumps(results, indent=2) if args.json else format_results(results, load_error))
    if args.plot is not None:
        matrices = [op.matrix for op in exchanges.moves] if exchanges and exchanges.moves else [matrix]
        with remove_on_write_error(args.plot):
            schedule_view.draw(
                args.plot, format_method(exchange) if exchanges else f"{format_method(exchange)}\n{event}", matrices
            )
    return DONE


def _check_network_options(args: Namespace, job: RunConfig) -> None:
    workers = job.run.workers
    if args.step_time is not None and args.bandwidth is None and job.simulate is None:
        raise UserError(
            "got --step-time without --bandwidth, expected a bandwidth as well, such as --bandwidth 1Gbit/s"
        )
    if args.step_time == 0:
        raise UserError("got --step-time 0, expected a time above 0 such as 0.5s")
    if args.hosts is not None and not 1 <= args.hosts <= workers:
        raise UserError(f"got --hosts {args.hosts}, expected 1 to {workers}, the number of workers; see --workers")


def _simulate_section(args: Namespace, job: RunConfig) -> SimulateConfig | None:
    """Return the job's simulated-cluster settings with --step-time, --bandwidth and --hosts applied; None if unset."""
    from gosgd.gossip.simulation.options import SimulateConfig

    changes: dict[str, Any] = {}
    if args.step_time is not None:
        changes["step_time"] = args.step_time
    if args.bandwidth is not None:
        changes["bandwidth"] = f"{args.bandwidth}B/s"
    if args.hosts is not None:
        changes["workers_per_node"] = math.ceil(job.run.workers / args.hosts)
    if args.hosts == 1:
        changes["bandwidth"] = None
    return (
        (job.simulate or SimulateConfig(step_time=_DEFAULT_STEP_TIME_S)).model_copy(update=changes)
        if changes
        else job.simulate
    )


def _bandwidth_advice(
    bytes_per_s: float, links_per_node: int, estimates: dict[str, Any], load_error: str
) -> dict[str, Any]:
    """Compute how many copies of the model a host can send per training step, and recommend methods accordingly."""
    if estimates["model_bytes"] is None:
        raise UserError(f"--bandwidth needs the size of the weights, which is unknown: {load_error}")
    step_s = estimates["compute_s"]
    bytes_per_s *= min(1, estimates["gpus_per_node"] / links_per_node)  # a network card without a GPU is unused
    copies_per_step = bytes_per_s * step_s / estimates["model_bytes"]
    cluster = Cluster(estimates["nodes"], estimates["gpus_per_node"], copies_per_step)
    advice = [{"situation": rule.situation, "choice": rule.choice} for rule in advice_for(cluster)]
    return {"bytes_per_s": bytes_per_s, "step_s": step_s, **cluster._asdict(), "advice": advice}


def _weights_and_memory(
    job: RunConfig, exchange: MethodConfig, simulate: SimulateConfig | None
) -> tuple[FlatParameters | None, dict[str, int], str]:
    """Return the flattened model parameters, a worker's memory breakdown in bytes, and the error text, if any."""
    from gosgd.launch.jobs.load_config import build_flat_parameters
    from gosgd.launch.jobs.memory_check import add_replica_memory, memory_per_worker
    from gosgd.trainers.run_data import load_run_data
    from gosgd.trainers.simulation import sized_options

    try:
        flat, model = build_flat_parameters(job, load_run_data(job))
    except UserError as error:
        return None, {}, str(error)
    exchange = sized_options(exchange, flat.vector, simulate, job.run.workers)
    memory = memory_per_worker(job, exchange, flat, model.parameters(), model)
    return flat, add_replica_memory(memory, job.train.replicate), ""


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
    from gosgd.gossip.methods.gosgd.options import GoSGDConfig
    from gosgd.gossip.methods.matrix.options import MatrixConfig
    from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic

    if isinstance(config, GoSGDConfig | AsyncDiLoCoConfig):  # they quantize parameters, but not buffers
        message_bytes = config.message_bytes(flat.dimension, flat.vector.dtype, flat.dimension - flat.parameter_size)
    else:
        message_bytes = config.message_bytes(flat.dimension, flat.vector.dtype)
    nbytes = messages(schedule, workers) * message_bytes
    if isinstance(config, MatrixConfig):  # its all-reduce sums 16-bit weights in float32
        for rate, op in (move for rule in schedule for move in rule.moves()):
            if isinstance(op, Mix):
                nbytes += rate * op.vectors / workers * (MixingTraffic.of(op, flat.vector).nbytes - flat.vector.nbytes)
    return nbytes


def format_results(results: dict[str, Any], load_error: str) -> str:
    from gosgd.launch.tools import cluster_view

    size = results["vector_bytes"]
    vector = f"weights of {format_size(size)} each" if size else f"weights of unknown size ({load_error})"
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
        *(cluster_view.format_estimates(results["cluster"]) if results.get("cluster") else []),
        *_bandwidth_advice_lines(results["link"]),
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


def _bandwidth_advice_lines(link: dict[str, Any] | None) -> list[str]:
    if link is None:
        return []
    lines = [
        "",
        f"hosts: {link['hosts']}, GPUs per host: {link['gpus']}; {format_size(link['bytes_per_s'])}/s can transfer"
        f" {link['copies_per_step']:.3g} copies of the weights in a step of {link['step_s']:g} s (--step-time)",
    ]
    for rule in link["advice"]:
        lines += [f"with {rule['situation']}, choose", f"  {rule['choice']}"]
    return lines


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
