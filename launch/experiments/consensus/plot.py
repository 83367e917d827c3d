"""Plots the results of `gosgd consensus`, with one panel per communication rate."""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.launch.experiments.consensus.convergence import has_converged
from gosgd.launch.experiments.consensus.curve import Curve
from gosgd.launch.experiments.consensus.results import describe_experiment
from gosgd.launch.output import load_pyplot

_PANELS_PER_ROW = 3
_MAX_SAWTOOTH_TEETH = 30
"""The error drops whenever workers communicate. A curve with more drops than this is smoothed to stay readable."""
_DOTS_PER_CURVE = 100
_THEORY_COLOR = "0.8"


def draw(path: Path, curves: list[Curve], live_curves: list[Curve], settings: ConsensusSimConfig) -> None:
    """Plot mean errors with a band of two standard errors, theoretical curves in grey, and real runs as dots."""
    pyplot = load_pyplot("--plot")
    method_names = list(dict.fromkeys(curve.case.method for curve in curves))
    colors = {name: f"C{index}" for index, name in enumerate(method_names)}
    rates: list[float | None] = [*sorted({curve.case.rho for curve in curves if curve.case.rho is not None})]
    rates = rates or [None]
    ncols = min(_PANELS_PER_ROW, len(rates))
    nrows = -(-len(rates) // ncols)
    legend_inches = 0.17 * len(method_names) * (2 if live_curves else 1)
    figsize = (max(7.5, 4.6 * ncols), 0.4 + (4.2 + legend_inches) * nrows)
    figure, axes = pyplot.subplots(
        nrows, ncols, figsize=figsize, sharex=True, sharey=True, squeeze=False, constrained_layout=True
    )
    # Divide the errors by parameter count times update variance, so that the plot matches the printed table.
    scale = settings.dimension * settings.variance
    y_min, y_max = (limit / scale for limit in _y_limits(curves + live_curves))
    title = describe_experiment(settings).capitalize()
    for axis, rho in zip(axes.flat, rates, strict=False):
        for curve in curves:
            if curve.case.rho in (rho, None):
                _draw_simulated(axis, curve, y_min, scale, colors[curve.case.method], has_converged(curve, settings))
        for curve in live_curves:
            if curve.case.rho in (rho, None):
                _draw_real_run(axis, curve, y_min, scale, colors[curve.case.method])
        if any(curve.theory is not None and curve.case.rho in (rho, None) for curve in curves):
            axis.plot([], [], color=_THEORY_COLOR, lw=4, label="theory")
        rho_label = [] if rho is None else [rf"$\rho$ = {rho:g}"]
        axis.set_title(", ".join([title, *rho_label] if len(rates) == 1 else rho_label), fontsize=10, wrap=True)
        axis.set_yscale("log")
        axis.grid(alpha=0.25)
        axis.legend(loc="upper center", bbox_to_anchor=(0.5, -0.15), fontsize=9, frameon=False)
    axes.flat[0].set_ylim(y_min, 1.5 * y_max)
    for axis in axes.flat[len(rates) :]:
        axis.set_visible(False)
    step_unit = "updates per worker" if settings.clock == "round" else "one random worker updates"
    for axis in axes[-1]:
        axis.set_xlabel(f"step ({step_unit})")
    for axis in axes[:, 0]:
        axis.set_ylabel(r"consensus error $\sum_m \|w_m - \bar w\|^2 \,/\, (D \sigma^2)$")
    if len(rates) > 1:
        figure.suptitle(title)
    figure.savefig(path, dpi=130)
    pyplot.close(figure)


def _draw_simulated(axis: Any, curve: Curve, y_min: float, scale: float, color: str, converged: bool) -> None:
    label = f"{curve.case.method}{'' if converged else ' (not converged)'}: level {curve.level / scale:.4g}"
    window = np.ones(1)
    if curve.theory is not None and np.count_nonzero(curve.theory[1:] < 0.99 * curve.theory[:-1]) > _MAX_SAWTOOTH_TEETH:
        # A dense sawtooth would hide the other curves, so draw it faintly behind its moving average.
        axis.plot(curve.steps, np.maximum(curve.mean / scale, y_min), color=color, lw=0.5, alpha=0.2)
        window = np.hanning(min(len(curve.steps) // 8, max(20, round(2 / (curve.case.rho or 1)))) + 1)
    window /= window.sum()
    steps = np.convolve(curve.steps, window, "valid")

    def smooth(errors: NDArray[np.float64]) -> NDArray[np.float64]:
        return np.maximum(np.convolve(errors, window, "valid") / scale, y_min)

    axis.plot(steps, smooth(curve.mean), color=color, lw=1.5, label=label)
    if curve.sem is not None:
        low, high = smooth(curve.mean - 2 * curve.sem), smooth(curve.mean + 2 * curve.sem)
        axis.fill_between(steps, low, high, color=color, alpha=0.25, lw=0)
    if curve.theory is not None:
        axis.plot(steps, smooth(curve.theory), color=_THEORY_COLOR, lw=4, zorder=0.5)


def _draw_real_run(axis: Any, curve: Curve, y_min: float, scale: float, color: str) -> None:
    """Draw a run on real workers as dots, because a noisy line would hide the simulated curves."""
    label = f"{curve.case.method}, real processes: level {curve.level / scale:.4g}"
    stride = max(1, len(curve.steps) // _DOTS_PER_CURVE) | 1
    steps, errors = curve.steps[::stride], np.maximum(curve.mean[::stride] / scale, y_min)
    axis.plot(steps, errors, "o", ms=3, mec="black", mew=0.5, color=color, label=label, zorder=3)


def _y_limits(curves: list[Curve]) -> tuple[float, float]:
    """Return the limits of the logarithmic y-axis. Errors of 0 are drawn at the lower limit."""
    values: NDArray[np.float64] = np.concatenate([curve.mean for curve in curves])
    errors = values[values > 1e-6 * values.max()]
    return (float(errors.min() / 2), float(errors.max())) if len(errors) else (1e-12, 1e-11)
