"""The second part of `gosgd explain`: a job's memory, mixing matrix and consensus error."""

import math
import sys
from pathlib import Path
from typing import Any

from gosgd.configs import LoadedConfig
from gosgd.gossip.analysis.expected_error import steady_state_error
from gosgd.gossip.communication_matrices import (
    Mix,
    Schedule,
    combine_rules,
    expected_matrix,
    first_exchange,
    is_sequence_of_matrices,
    messages,
    spectral_gap,
)
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.async_diloco.options import AsyncDiLoCoConfig
from gosgd.gossip.methods.custom_code import custom_class, describe_unmodelled_code
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.gossip.methods.method_comparison import alternatives, format_method
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.explain import schedule_view
from gosgd.launch.experiments.explain.planned_model import PlannedModel
from gosgd.launch.jobs.load_config import locate_errors
from gosgd.launch.jobs.memory_check import add_replica_memory, memory_per_worker
from gosgd.launch.jobs.prediction.asynchronous import message_spec
from gosgd.launch.jobs.prediction.placeholder_weights import trained_part
from gosgd.launch.output import remove_on_write_error
from gosgd.trainers.config import RunConfig
from gosgd.trainers.simulation import sized_options
from gosgd.utils.byte_sizes import size as format_size

_MAX_FULL_MATRIX_SIZE = 9
"""Mixing matrices with more rows than this are printed with their middle rows and columns omitted."""
_LEADING_ROWS_SHOWN = 4


def analyze(
    loaded: LoadedConfig[RunConfig],
    method: type[Exchange],
    exchange: MethodConfig,
    simulate: SimulateConfig | None,
    model: PlannedModel,
    plot: Path | None,
) -> dict[str, Any]:
    """Return the job's memory, mixing matrix and consensus error, and draw its topology if `plot` is given."""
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
        "vector_bytes": flat and flat.vector.nbytes,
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
    if model.flat is None or model.module is None:
        return {}
    exchange = sized_options(exchange, model.flat.vector, simulate, job.run.workers)
    memory = memory_per_worker(job, exchange, model.flat, model.module.parameters(), model.module)
    return add_replica_memory(memory, job.train.replicate)


def _method_row(
    name: str, config: MethodConfig, workers: int, flat: FlatParameters | None, simulate: SimulateConfig | None
) -> dict[str, Any]:
    if flat is not None:
        config = sized_options(config, flat.vector, simulate, workers)
    schedule = config.exchanges(workers)
    sent = messages(schedule, workers)
    dimension = 1 if flat is None else flat.dimension
    tiny_model_options = config.for_error_estimate(dimension) if isinstance(config, GoSGDConfig) else config
    stationary_error = steady_state_error(tiny_model_options, workers)
    return {
        "exchange": name,
        "messages": sent,
        "bytes": None if flat is None else _bytes_per_step(config, schedule, workers, flat),
        "error": None if stationary_error is None or math.isinf(stationary_error.value) else stationary_error.value,
        "sem": None if stationary_error is None else stationary_error.sem,
        "grows": stationary_error is not None and math.isinf(stationary_error.value),
    }


def _bytes_per_step(config: MethodConfig, schedule: Schedule, workers: int, flat: FlatParameters) -> float:
    flat = trained_part(flat) if config.averages_gradients else flat
    if isinstance(config, GoSGDConfig):
        message_bytes = message_spec(config, flat).message_bytes(for_scaling=False)
    elif isinstance(config, AsyncDiLoCoConfig):  # it quantizes parameters, but not buffers
        message_bytes = config.message_bytes(flat.dimension, flat.vector.dtype, flat.dimension - flat.parameter_size)
    elif isinstance(config, FullySyncConfig) and (hook := config.hook_options()):
        message_bytes = sum(hook.all_reduces(flat.parameters, sys.maxsize)) + flat.vector[flat.parameter_size :].nbytes
    else:
        message_bytes = flat.vector.nbytes
    nbytes = messages(schedule, workers) * message_bytes
    if isinstance(config, MatrixConfig):  # its all-reduce sums 16-bit weights in float32
        for rate, op in (move for rule in schedule for move in rule.moves()):
            if isinstance(op, Mix):
                nbytes += rate * op.vectors / workers * (MixingTraffic.of(op, flat.vector).nbytes - flat.vector.nbytes)
    return nbytes


def format_analysis(results: dict[str, Any], load_error: str) -> str:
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
