"""Plots the results of `gosgd consensus`, with one panel per communication rate."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.launch.consensus.convergence import has_converged
from gosgd.launch.consensus.curve import Curve
from gosgd.launch.consensus.results import describe_experiment
from gosgd.launch.output import load_pyplot

_PANELS_PER_ROW = 3
_MAX_SAWTOOTH_TEETH = 30
"""A sawtooth curve with more teeth than this is drawn as a moving average."""
_DOTS_PER_CURVE = 100
_THEORY_COLOR = "0.8"


def draw(path: Path, curves: list[Curve], live: list[Curve], settings: ConsensusSimConfig) -> None:
    """Plot mean errors with a band of two standard errors, theoretical curves in grey, and real runs as dots."""
    pyplot = load_pyplot("--plot")
    names = list(dict.fromkeys(curve.case.method for curve in curves))
    colors = {name: f"C{number}" for number, name in enumerate(names)}
    rates: list[float | None] = [*sorted({curve.case.rho for curve in curves if curve.case.rho is not None})]
    rates = rates or [None]
    columns = min(_PANELS_PER_ROW, len(rates))
    rows = -(-len(rates) // columns)
    legend_inches = 0.17 * len(names) * (2 if live else 1)
    size = (max(7.5, 4.6 * columns), 0.4 + (4.2 + legend_inches) * rows)
    figure, axes = pyplot.subplots(
        rows, columns, figsize=size, sharex=True, sharey=True, squeeze=False, constrained_layout=True
    )
    # Normalize the errors in the same way as the printed table.
    scale = settings.dimension * settings.variance
    floor, top = (limit / scale for limit in _y_limits(curves + live))
    title = describe_experiment(settings).capitalize()
    for axis, rho in zip(axes.flat, rates, strict=False):
        for curve in curves:
            if curve.case.rho in (rho, None):
                _draw_simulated(axis, curve, floor, scale, colors[curve.case.method], has_converged(curve, settings))
        for curve in live:
            if curve.case.rho in (rho, None):
                _draw_real_run(axis, curve, floor, scale, colors[curve.case.method])
        if any(curve.theory is not None and curve.case.rho in (rho, None) for curve in curves):
            axis.plot([], [], color=_THEORY_COLOR, lw=4, label="theory")
        rate = [] if rho is None else [rf"$\rho$ = {rho:g}"]
        axis.set_title(", ".join([title, *rate] if len(rates) == 1 else rate), fontsize=10, wrap=True)
        axis.set_yscale("log")
        axis.grid(alpha=0.25)
        axis.legend(loc="upper center", bbox_to_anchor=(0.5, -0.15), fontsize=9, frameon=False)
    axes.flat[0].set_ylim(floor, 1.5 * top)
    for axis in axes.flat[len(rates) :]:
        axis.set_visible(False)
    unit = "updates per worker" if settings.clock == "round" else "one random worker updates"
    for axis in axes[-1]:
        axis.set_xlabel(f"step ({unit})")
    for axis in axes[:, 0]:
        axis.set_ylabel(r"consensus error $\sum_m \|w_m - \bar w\|^2 \,/\, (D \sigma^2)$")
    if len(rates) > 1:
        figure.suptitle(title)
    figure.savefig(path, dpi=130)
    pyplot.close(figure)


def _draw_simulated(axis: Any, curve: Curve, floor: float, scale: float, color: str, converged: bool) -> None:
    label = f"{curve.case.method}{'' if converged else ' (not converged)'}: level {curve.level / scale:.4g}"
    window = np.ones(1)
    if curve.theory is not None and np.count_nonzero(curve.theory[1:] < 0.99 * curve.theory[:-1]) > _MAX_SAWTOOTH_TEETH:
        # A dense sawtooth would hide the other curves, so draw it faintly behind its moving average.
        axis.plot(curve.steps, np.maximum(curve.mean / scale, floor), color=color, lw=0.5, alpha=0.2)
        window = np.hanning(min(len(curve.steps) // 8, max(20, round(2 / (curve.case.rho or 1)))) + 1)
    window /= window.sum()
    steps = np.convolve(curve.steps, window, "valid")

    def smooth(errors: NDArray[np.float64]) -> NDArray[np.float64]:
        return np.maximum(np.convolve(errors, window, "valid") / scale, floor)

    axis.plot(steps, smooth(curve.mean), color=color, lw=1.5, label=label)
    if curve.sem is not None:
        low, high = smooth(curve.mean - 2 * curve.sem), smooth(curve.mean + 2 * curve.sem)
        axis.fill_between(steps, low, high, color=color, alpha=0.25, lw=0)
    if curve.theory is not None:
        axis.plot(steps, smooth(curve.theory), color=_THEORY_COLOR, lw=4, zorder=0.5)


def _draw_real_run(axis: Any, curve: Curve, floor: float, scale: float, color: str) -> None:
    """Draw a run on real workers as dots, because a noisy line would hide the simulated curves."""
    label = f"{curve.case.method}, real processes: level {curve.level / scale:.4g}"
    stride = max(1, len(curve.steps) // _DOTS_PER_CURVE) | 1
    steps, errors = curve.steps[::stride], np.maximum(curve.mean[::stride] / scale, floor)
    axis.plot(steps, errors, "o", ms=3, mec="black", mew=0.5, color=color, label=label, zorder=3)


def _y_limits(curves: list[Curve]) -> tuple[float, float]:
    """Return the limits of the logarithmic y-axis. Errors of 0 are drawn at the lower limit."""
    values: NDArray[np.float64] = np.concatenate([curve.mean for curve in curves])
    nonzero = values[values > 1e-6 * values.max()]
    return (float(nonzero.min() / 2), float(nonzero.max())) if len(nonzero) else (1e-12, 1e-11)
