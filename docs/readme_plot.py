"""Draws the README's plot from the runs of `gosgd sweep stragglers`: `python -m docs.readme_plot SWEEP_DIR`."""

from __future__ import annotations

import argparse
from pathlib import Path

from gosgd.launch.output import load_pyplot
from gosgd.launch.report import tables
from gosgd.launch.report.colors import group_color
from gosgd.launch.report.curves import average_curves, evaluation_curve
from gosgd.launch.report.groups import group_runs
from gosgd.launch.sweep.comparison import read_runs


def draw(sweep: Path, picture: Path) -> None:
    """Plot the mean test accuracy over simulated time, with each method's time-to-accuracy in the legend."""
    runs = read_runs([sweep])
    target = runs[0].target
    assert target is not None
    figure, axis = load_pyplot("docs.readme_plot").subplots(figsize=(9, 2.9), layout="constrained")
    for index, group in enumerate(group_runs(runs)):
        curves = [curve for run in group.finished if (curve := evaluation_curve(run, "test_accuracy"))]
        mean = average_curves(curves, are_complete=True).mean
        seconds = tables.statistic(group, "simulated_seconds_to_target")
        label = f"{group.runs[0].variant}: {seconds.mean:.1f} ± {seconds.std:.1f} s"
        if seconds.runs < len(group.runs):
            label += f"\n({seconds.runs} of {len(group.runs)} seeds reach it)"
        axis.plot(mean.seconds, 100 * mean.values, color=group_color(index), label=label)
    axis.axhline(100 * target.value, color="grey", linestyle=":")
    axis.set(xlabel="simulated seconds", ylabel="consensus model:\ntest accuracy, %", xlim=(0, 40), ylim=(70, 100))
    axis.spines[["top", "right"]].set_visible(False)
    figure.legend(title=f"Simulated time to {target.value:.0%}", loc="outside right center", frameon=False)
    figure.savefig(picture, dpi=120)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sweep", type=Path, metavar="SWEEP_DIR")
    draw(parser.parse_args().sweep, Path(__file__).parent / "plots/stragglers.png")
