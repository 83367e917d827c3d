"""Thesis figures 2.3 and A.1 to A.3, plotted from simulations."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from benchmarks.common import report
from gosgd.gossip.analysis.simulator import ConsensusSimConfig, Result, compare
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.persyn import PerSynConfig
from gosgd.launch.output import load_pyplot

WORKERS = 8
RATES = (0.01, 0.1, 0.4)
_COMPARED: dict[str, Any] = {"GoSGD": partial(GoSGDConfig, peers="uniform"), "PerSyn": PerSynConfig}


def figure(
    path: Path | None,
    repeats: int,
    dimension: int,
    steps: int,
    variance: float = 1.0,
    title: str = "Thesis figure 2.3",
) -> dict[str, Any]:
    """Simulate GoSGD and PerSyn at three rates; return the level of their consensus error and its deviation in time.

    Args:
        path: file for a picture of one run beside the mean of many. With None, no picture is drawn.
        variance: variance of an update in each dimension.
        title: title of the picture.
    """
    report.progress(title)
    settings = ConsensusSimConfig(WORKERS, dimension, steps, variance=variance, repeats=repeats, seed=4)
    methods = [(name, rho, kind(rho=rho)) for rho in RATES for name, kind in _COMPARED.items()]
    results = compare([config for _, _, config in methods], settings)
    curves = [(name, rho, result) for (name, rho, _), result in zip(methods, results, strict=True)]
    if path is not None:
        _draw(path, title, curves, settings)
    return {
        f"{name} rho={rho:g}": {
            "level": float(_last_half(result, settings).mean()),
            "deviation_in_time": float(_last_half(result, settings).std(1).mean()),
        }
        for name, rho, result in curves
    }


def _last_half(result: Result, settings: ConsensusSimConfig) -> npt.NDArray[np.float64]:
    """Return the error per dimension after each step of the second half, [repeats, steps / 2]."""
    late: npt.NDArray[np.float64] = result.errors[:, result.steps > settings.steps // 2] / settings.dimension
    return late


def _draw(path: Path, title: str, curves: list[tuple[str, float, Result]], settings: ConsensusSimConfig) -> None:
    pyplot = load_pyplot("--plot")
    colors = {"GoSGD": "tab:blue", "PerSyn": "tab:green"}
    figure, axes = pyplot.subplots(1, len(RATES), figsize=(14, 4.8), constrained_layout=True)
    for axis, rho, letter in zip(axes, RATES, "abc", strict=True):
        shown = min(settings.steps, round(10 / rho)) if rho > min(RATES) else settings.steps
        shown = max(shown, min(settings.steps, 60))
        for name, at, result in curves:
            if at != rho:
                continue
            levels = result.errors / settings.dimension
            steps = result.steps[:shown]
            one = levels[0, :shown]
            mean = levels.mean(0)[:shown]
            deviation = levels.std(0)[:shown]
            late = _last_half(result, settings).mean()
            axis.plot(steps, one, color=colors[name], lw=1.0, label=f"{name}, one run")
            if name == "GoSGD":
                axis.plot(steps, mean, color="navy", lw=1.8, label=f"{name}, mean of {settings.repeats} runs")
                low = np.maximum(0, mean - deviation)
                high = mean + deviation
                axis.fill_between(steps, low, high, color=colors[name], alpha=0.15, lw=0, label="its deviation")
            axis.axhline(late, color=colors[name], ls="--", lw=1.2, label=f"{name}, mean of the last half: {late:.4g}")
        axis.set_title(rf"({letter}) $\rho$ = {rho:g}")
        axis.set_xlabel("SGD step of each worker")
        axis.set_xlim(0, shown)
        axis.set_ylim(bottom=0)
        axis.grid(alpha=0.25)
        axis.legend(loc="upper center", bbox_to_anchor=(0.5, -0.16), ncols=2, fontsize=8, frameon=False)
    axes[0].set_ylabel(r"consensus error per dimension, $\varepsilon(t) / D$")
    figure.suptitle(
        f"{title}, simulated: M = {settings.workers}, updates N(0, {settings.variance:g}), D = {settings.dimension},"
        f" clock: {settings.clock}, delivery: {settings.delivery} (panels differ in scale)",
        fontsize=11,
    )
    figure.savefig(path, dpi=120)
    pyplot.close(figure)
