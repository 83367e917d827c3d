"""Period, spectral gap and topology plots of a sequence of mixing matrices, for `gosgd explain`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from gosgd.gossip.communication_matrices import Matrix, Mix, PushSumMix
from gosgd.gossip.periods import ExchangeSequence
from gosgd.gossip.schedules.mixing import mixing_rate
from gosgd.launch.output import load_pyplot

_MAX_PANELS, _PANELS_PER_ROW = 12, 4
_MAX_LABELS = 32
_GAP_SOURCE_TEXT = {
    "period": "from the product over the period",
    "expectation": "estimated from E[K^T K] as for independent random matrices",
    "product": "estimated from the product of these matrices",
}


def mixing_stats(exchanges: ExchangeSequence[Mix], workers: int) -> dict[str, Any]:
    """Return the period, spectral gap and maximum in-degree of a sequence of mixing matrices, ready for JSON."""
    rate = mixing_rate(exchanges)
    contraction = rate.factor if workers > 1 else 0.0
    num_exchanges = len(exchanges.moves)
    max_in_degrees = [int(np.bincount(op.messages[0]).max(initial=0)) for op in exchanges.moves]
    return {
        "period": exchanges.steps if exchanges.is_periodic else None,
        "exchanges": num_exchanges,
        "searched_steps": exchanges.searched,
        "gap_per_exchange": 1 - contraction,
        "gap_per_step": 1 - contraction ** (max(1, num_exchanges) / exchanges.steps),
        "gap_source": rate.source,
        "exact_after": rate.exact_after,
        "most_peers": max(max_in_degrees, default=0),
        "push_sum": any(isinstance(op, PushSumMix) for op in exchanges.moves),
    }


def format_stats(stats: dict[str, Any]) -> list[str]:
    exchanges, num_steps = _pluralize(stats["exchanges"], "exchange"), stats["searched_steps"]
    if stats["period"] is None:
        lines = [
            f"the topology does not repeat in the first {num_steps:,} steps; all results refer to their {exchanges}"
        ]
    else:
        caveat = "" if num_steps is None else f" (holds for the first {num_steps:,} steps)"
        lines = [f"period: {exchanges} in {_pluralize(stats['period'], 'step')}{caveat}"]
    if stats["exact_after"]:
        lines.append(f"exact consensus after {_pluralize(stats['exact_after'], 'exchange')}: the spectral gap is 1")
    elif stats["exchanges"]:
        lines.append(
            f"spectral gap {stats['gap_per_exchange']:.4g} per exchange and {stats['gap_per_step']:.4g} per step,"
            f" {_GAP_SOURCE_TEXT[stats['gap_source']]}"
        )
    lines.append(f"a worker receives at most {_pluralize(stats['most_peers'], 'vector')} in an exchange")
    if stats["push_sum"]:
        lines.append(
            "push-sum: the matrices are column-stochastic, so each worker's model is normalized by its push-sum weight"
        )
    return lines


def _pluralize(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def draw(path: Path, title: str, matrices: Sequence[Matrix]) -> None:
    """Plot up to `_MAX_PANELS` mixing matrices as directed graphs: workers on a circle, any server in the middle."""
    pyplot = load_pyplot("--plot")
    shown_matrices = matrices[:_MAX_PANELS]
    ncols = min(_PANELS_PER_ROW, len(shown_matrices))
    nrows = -(-len(shown_matrices) // ncols)
    panel_inches = 6.0 if ncols == 1 else 3.4
    figure, axes = pyplot.subplots(
        nrows, ncols, figsize=(panel_inches * ncols, panel_inches * nrows + 0.7), squeeze=False, constrained_layout=True
    )
    for axis in axes.flat:
        axis.set(xlim=(-1.15, 1.15), ylim=(-1.15, 1.15), aspect="equal")
        axis.set_axis_off()
    for number, (axis, matrix) in enumerate(zip(axes.flat, shown_matrices, strict=False), 1):
        _draw_graph(axis, matrix)
        if len(matrices) > 1:
            axis.set_title(f"exchange {number} of {len(matrices):,}", fontsize=10)
    legend = "Arrows point to the receiver. Larger entries are darker."
    figure.suptitle(f"{title}\n{legend}", fontsize=10, parse_math=False)
    figure.savefig(path, dpi=110)
    pyplot.close(figure)


def _draw_graph(axis: Any, matrix: Matrix) -> None:
    workers = len(matrix) - 1
    angles = 2 * np.pi * np.arange(workers) / workers
    positions = np.vstack([[0, 0], np.column_stack([np.sin(angles), np.cos(angles)])])
    radius = min(0.11, 1.6 / workers)
    targets, sources = np.nonzero(matrix - np.diag(matrix.diagonal()))
    if len(targets):
        arrows = positions[targets] - positions[sources]
        margins = radius * arrows / np.linalg.norm(arrows, axis=1, keepdims=True)
        colors = np.zeros((len(arrows), 4))
        colors[:, 3] = np.clip(0.15 + np.abs(matrix[targets, sources]), 0, 1)
        starts, lengths = positions[sources] + margins, arrows - 2 * margins
        in_data_units = {"angles": "xy", "scale_units": "xy", "scale": 1}
        axis.quiver(*starts.T, *lengths.T, color=colors, width=0.005, headwidth=6, headlength=6, **in_data_units)
    circle = load_pyplot("--plot").Circle
    for row in range(0 if 0 in targets or 0 in sources else 1, workers + 1):
        axis.add_patch(circle(positions[row], radius, color="C0" if row else "C1"))
        if workers <= _MAX_LABELS:
            axis.text(*positions[row], row or "w~", color="white", ha="center", va="center", fontsize=8)
