"""`gosgd explain`: show what a job's exchange does and costs.

examples:
  gosgd explain digits
  gosgd explain job.yaml exchange.rho=0.02 --workers 64
"""

from __future__ import annotations

import json
import math
from argparse import ArgumentParser, Namespace
from typing import TYPE_CHECKING, Any

from gosgd.configs.support.byte_sizes import size as format_size
from gosgd.configs.support.errors import UserError
from gosgd.launch.argument_parser import add_config
from gosgd.launch.errors import DONE

if TYPE_CHECKING:
    from gosgd.gossip.methods.method_config import MethodConfig
    from gosgd.gossip.weights.flat_parameters import FlatParameters
    from gosgd.trainers.config import Run

_WHOLE = 9
"""Size up to which all rows of a matrix are printed."""
_CORNER = 4


def add_arguments(parser: ArgumentParser) -> None:
    add_config(parser)
    parser.add_argument("--workers", type=int, metavar="N", help="worker processes (default: run.workers)")
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")


def run(given: Namespace) -> int:
    """Print the communication matrix, the costs and the expected consensus error.

    Raises:
        UserError: the configuration is invalid, or it names a user-defined method without a schedule.
    """
    from gosgd.gossip.communication_matrices import expected_matrix, first_exchange, spectral_gap
    from gosgd.gossip.methods.method_comparison import alternatives, named
    from gosgd.launch.programs.load_config import exchange_options, locate_errors, read

    loaded = read(given.config, given.overrides, given.workers)
    job = loaded.config
    count = job.run.workers
    _, exchange = exchange_options(loaded)
    with locate_errors(loaded, "exchange"):
        schedule = exchange.exchanges(count)
    event, matrix = first_exchange(schedule, count)
    flat, memory, unknown = _weights(job, exchange)
    rows = [_row(named(exchange), exchange, count, flat)]
    rows += [_row(name, other, count, flat) for name, other in alternatives(exchange, count)]
    figures: dict[str, Any] = {
        "name": job.name,
        "workers": count,
        "vector_bytes": memory.get("weights"),
        "memory": memory,
        "processes": job.train.shard,
        "assumption": exchange.assumption(),
        "event": event,
        "exchange": matrix.tolist(),
        "spectral_gap": spectral_gap(matrix),
        "spectral_gap_step": spectral_gap(expected_matrix(schedule, count)),
        "this": rows[0],
        "others": rows[1:],
    }
    print(json.dumps(figures, indent=2) if given.json else describe(figures, unknown))
    return DONE


def _weights(job: Run, exchange: MethodConfig) -> tuple[FlatParameters | None, dict[str, int], str]:
    """The weights and the bytes of a worker by component, or the reason why they are unknown."""
    from gosgd.launch.programs.load_config import exchanged_weights
    from gosgd.launch.programs.memory_check import memory_per_worker, with_replicas
    from gosgd.trainers import data

    try:
        flat, model = exchanged_weights(job, data.build(job.data))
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
    size = figures["vector_bytes"]
    vector = f"weights of {format_size(size)} each" if size else f"weights of unknown size ({unknown})"
    lines = [
        f"{figures['name']}: {figures['workers']} workers, {vector}",
        *_memory_lines(figures["memory"], figures["processes"]),
        *([figures["assumption"]] if figures["assumption"] else []),
        "",
        f"K of {figures['event']}",
        *format_matrix(figures["exchange"]),
        "",
        f"spectral gap of this exchange {figures['spectral_gap']:.4g},"
        f" of the expected matrix of one step of every worker {figures['spectral_gap_step']:.4g}",
        "",
        "per worker and step                                   vectors       bytes   consensus error / (D s^2)",
        *(_line(row) for row in [figures["this"], *figures["others"]]),
        "",
        "Consensus error: long-run mean of sum_m ||w_m - mean||^2 for workers of equal speed and messages merged at",
        "once; D elements, s^2 the variance of one local update of a coordinate. Simulated where no formula is known.",
    ]
    return "\n".join(lines)


def _memory_lines(memory: dict[str, int], processes: int) -> list[str]:
    if not memory:
        return []
    parts = ", ".join(f"{name} {format_size(count)}" for name, count in memory.items() if count)
    whole = sum(memory.values())
    each = f"; {format_size(whole / processes)} in each of its {processes} processes" if processes > 1 else ""
    return [f"memory of a worker without activations and data: {format_size(whole)} ({parts}){each}"]


def _line(row: dict[str, Any]) -> str:
    error = "grows without bound" if row["grows"] else "not known" if row["error"] is None else f"{row['error']:.4g}"
    if row["sem"] is not None:
        error += f" +- {row['sem']:.2g} (simulated)"
    size = "-" if row["bytes"] is None else format_size(row["bytes"])
    return f"  {row['exchange']:<50} {row['messages']:>8.3g}  {size:>10}   {error}"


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
