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
import re
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gosgd.launch.argument_parser import add_config, duration
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.output import check_plot_file, complete_or_removed
from gosgd.launch.tools.advice import Cluster, advice_for
from gosgd.utils.byte_sizes import size as format_size
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.gossip.methods.method_config import MethodConfig
    from gosgd.gossip.simulation.options import SimulateConfig
    from gosgd.gossip.weights.flat_parameters import FlatParameters
    from gosgd.trainers.config import RunConfig

_WHOLE = 9
"""Size up to which all rows of a matrix are printed."""
_CORNER = 4
_BANDWIDTH = re.compile(r"(\d+\.?\d*|\.\d+) ?([kMG]?)(bit|bit/s|bps|B/s)")
_PREFIXES = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9}
_STEP_S = 1.0


def _bandwidth(text: str) -> float:
    """Bytes per second of a bandwidth such as `100Mbit/s` or `12.5MB/s`."""
    match = _BANDWIDTH.fullmatch(text)
    if match is None or not float(match[1]):
        raise ArgumentTypeError(f"got {text!r}, expected a bandwidth above 0 such as 100Mbit/s, 1Gbit/s or 12.5MB/s")
    return float(match[1]) * _PREFIXES[match[2]] / (1 if match[3] == "B/s" else 8)


def add_arguments(parser: ArgumentParser) -> None:
    add_config(parser)
    parser.add_argument("--workers", type=int, metavar="N", help="worker processes (default: run.workers)")
    parser.add_argument(
        "--bandwidth",
        type=_bandwidth,
        metavar="RATE",
        help="network bandwidth per host, such as 100Mbit/s (default: simulate.bandwidth); also prints a recommended"
        " method",
    )
    parser.add_argument(
        "--step-time",
        type=duration,
        metavar="TIME",
        help=f"computation time of a training step (default: simulate.step_time, or {_STEP_S:g}s)",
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


def run(given: Namespace) -> int:
    """Print the communication matrix, the costs and the expected consensus error.

    Raises:
        UserError: the configuration is invalid, or it names a user-defined method without a schedule.
    """
    from gosgd.gossip.communication_matrices import (
        as_one_rule,
        expected_matrix,
        first_exchange,
        is_sequence_of_matrices,
        spectral_gap,
    )
    from gosgd.gossip.methods.custom_code import code_without_theory, custom_class
    from gosgd.gossip.methods.method_comparison import alternatives, named
    from gosgd.launch.jobs.load_config import exchange_options, locate_errors, read
    from gosgd.launch.tools import cluster_view, schedule_view

    if given.plot is not None:
        check_plot_file(given.plot)
    loaded = read(given.config, given.overrides, given.workers)
    job = loaded.config
    count = job.run.workers
    _check_link(given, job)
    method, exchange = exchange_options(loaded)
    exchange = exchange.with_seed(job.seed)
    with locate_errors(loaded, "exchange"):
        schedule = exchange.exchanges(count)
        event, matrix = first_exchange(schedule, count)
        exchanges = as_one_rule(schedule, count).exchanges if is_sequence_of_matrices(schedule) else None
    warnings = exchange.warnings(count)
    code = code_without_theory(method, exchange)
    assumption = exchange.assumption()
    if code:
        assumption = (
            f"gosgd explain cannot analyze {code}. The memory, matrix and spectral gap below ignore this code.\n"
            "Its traffic and consensus error are unknown; measure them with gosgd consensus, which executes it."
        )
    elif custom := custom_class(method):
        declared = (
            f"The results are based on the communication schedule that {custom.__name__} declares; its code is not run."
        )
        assumption = f"{declared} {assumption}".strip()
    for warning in warnings:
        print_message(f"warning: {warning}")
    flat, memory, unknown = _weights(job, exchange)
    simulate = _simulate_section(given, job)
    with locate_errors(loaded, "simulate"):
        cluster = simulate and cluster_view.figures_of(job, None if code else exchange, simulate, flat)
    link = _link(given.bandwidth, given.hosts, cluster, unknown) if cluster and given.bandwidth else None
    if code:
        rows = [{"exchange": named(exchange), **dict.fromkeys(("messages", "bytes", "error", "sem", "grows"))}]
    else:
        rows = [_row(named(exchange), exchange, count, flat)]
        rows += [_row(name, other, count, flat) for name, other in alternatives(exchange, count)]
    figures: dict[str, Any] = {
        "name": job.name,
        "workers": count,
        "vector_bytes": memory.get("weights"),
        "memory": memory,
        "processes": job.train.shard,
        "assumption": assumption,
        "event": event,
        "exchange": matrix.tolist(),
        "spectral_gap": spectral_gap(matrix),
        "spectral_gap_step": spectral_gap(expected_matrix(schedule, count)),
        "schedule": exchanges and schedule_view.figures_of(exchanges, count),
        "warnings": warnings,
        "this": rows[0],
        "others": rows[1:],
        "cluster": cluster,
        "link": link,
    }
    print(json.dumps(figures, indent=2) if given.json else describe(figures, unknown))
    if given.plot is not None:
        matrices = [move.matrix for move in exchanges.moves] if exchanges and exchanges.moves else [matrix]
        with complete_or_removed(given.plot):
            schedule_view.draw(given.plot, named(exchange) if exchanges else f"{named(exchange)}\n{event}", matrices)
    return DONE


def _check_link(args: Namespace, job: RunConfig) -> None:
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
    """Return the job's `simulate` section as the options change it, or None if neither describes a cluster."""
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
    return (job.simulate or SimulateConfig(step_time=_STEP_S)).model_copy(update=changes) if changes else job.simulate


def _link(bytes_per_s: float, hosts: int | None, figures: dict[str, Any], unknown: str) -> dict[str, Any]:
    """What the link carries, and the advice for it. `figures` are those of `cluster_view`."""
    if figures["model_bytes"] is None:
        raise UserError(f"--bandwidth needs the size of the weights, which is unknown: {unknown}")
    step_s = figures["compute_s"]
    copies_per_step = bytes_per_s * step_s / figures["model_bytes"]
    cluster = Cluster(hosts or figures["nodes"], figures["gpus_per_node"], copies_per_step)
    advice = [{"situation": rule.situation, "choice": rule.choice} for rule in advice_for(cluster)]
    return {"bytes_per_s": bytes_per_s, "step_s": step_s, **cluster._asdict(), "advice": advice}


def _weights(job: RunConfig, exchange: MethodConfig) -> tuple[FlatParameters | None, dict[str, int], str]:
    """The weights and the bytes of a worker by component, or the reason why they are unknown."""
    from gosgd.launch.jobs.load_config import exchanged_weights
    from gosgd.launch.jobs.memory_check import memory_per_worker, with_replicas
    from gosgd.trainers.run_data import data_of_run

    try:
        flat, model = exchanged_weights(job, data_of_run(job))
    except UserError as error:
        return None, {}, str(error)
    memory = memory_per_worker(job, exchange, flat, model.parameters(), model)
    return flat, with_replicas(memory, job.train.replicate), ""


def _row(name: str, config: MethodConfig, workers: int, flat: FlatParameters | None) -> dict[str, Any]:
    from gosgd.gossip.analysis.expected_error import stationary
    from gosgd.gossip.communication_matrices import messages

    sent = messages(config.exchanges(workers), workers)
    level = stationary(config, workers)
    return {
        "exchange": name,
        "messages": sent,
        "bytes": None if flat is None else sent * config.message_bytes(flat.dimension, flat.vector.dtype),
        "error": None if level is None or math.isinf(level.value) else level.value,
        "sem": None if level is None else level.sem,
        "grows": level is not None and math.isinf(level.value),
    }


def describe(figures: dict[str, Any], unknown: str) -> str:
    """The text that the command prints."""
    from gosgd.launch.tools import cluster_view

    size = figures["vector_bytes"]
    vector = f"weights of {format_size(size)} each" if size else f"weights of unknown size ({unknown})"
    rows = [figures["this"], *figures["others"]]
    width = max(50, *(len(row["exchange"]) for row in rows))
    lines = [
        f"{figures['name']}: {figures['workers']} workers, {vector}",
        *_memory_lines(figures["memory"], figures["processes"]),
        *([figures["assumption"]] if figures["assumption"] else []),
        "",
        f"K of {figures['event']}",
        *format_matrix(figures["exchange"]),
        "",
        *_rate_lines(figures),
        "",
        f"{'per worker and step':<{width}}    vectors       bytes   consensus error / (D s^2)",
        *(_line(row, width) for row in rows),
        "",
        "Consensus error: long-run mean of sum_m ||w_m - mean||^2 for workers of equal speed and messages merged at",
        "once; D elements, s^2 the variance of one local update of a coordinate. Simulated where no formula is known.",
        *(cluster_view.describe(figures["cluster"]) if figures.get("cluster") else []),
        *_link_lines(figures["link"]),
    ]
    return "\n".join(lines)


def _rate_lines(figures: dict[str, Any]) -> list[str]:
    from gosgd.launch.tools import schedule_view

    if figures["schedule"]:
        return schedule_view.describe(figures["schedule"])
    return [
        f"spectral gap of this exchange {figures['spectral_gap']:.4g},"
        f" of the expected matrix of one step of every worker {figures['spectral_gap_step']:.4g}"
    ]


def _link_lines(link: dict[str, Any] | None) -> list[str]:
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
    whole = sum(memory.values())
    each = f"; {format_size(whole / processes)} in each of its {processes} processes" if processes > 1 else ""
    return [f"memory of a worker without activations and data: {format_size(whole)} ({parts}){each}"]


def _line(row: dict[str, Any], width: int) -> str:
    error = "grows without bound" if row["grows"] else "not known" if row["error"] is None else f"{row['error']:.4g}"
    if row["sem"] is not None:
        error += f" +- {row['sem']:.2g} (simulated)"
    size = "-" if row["bytes"] is None else format_size(row["bytes"])
    messages = "-" if row["messages"] is None else f"{row['messages']:.3g}"
    return f"  {row['exchange']:<{width}} {messages:>8}  {size:>10}   {error}"


def format_matrix(matrix: list[list[float]]) -> list[str]:
    """Lines of text with a matrix and the names of its rows and columns; of a large one only the corners."""
    size = len(matrix)
    kept = [*range(size)] if size <= _WHOLE else [*range(_CORNER), size - 1]
    names = ["w~", *(f"w{worker}" for worker in range(1, size))]
    gap = ["..."] if size > _WHOLE else []

    def spread(cells: list[str]) -> str:
        return " ".join(f"{cell:>6}" for cell in [*cells[:-1], *gap, cells[-1]])

    lines = [f"  {'':>4} {spread([names[column] for column in kept])}"]
    lines += [f"  {names[row]:>4} {spread([_entry(matrix[row][column]) for column in kept])}" for row in kept]
    if gap:
        lines.insert(-1, f"  {'...':>4}")
    return lines


def _entry(value: float) -> str:
    return "." if value == 0 else f"{value:.4g}"
