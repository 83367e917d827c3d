"""Variance constancy loss compared with batch normalisation and no normalisation on the tables in scikit-learn.

Settings of the paper (section 3): hidden layers of 256 units, batches of 20, n = 10, gamma = 0.01, SGD at 0.01 and the
same number of steps for all; activations relu, elu and selu; with and without clipping the gradient of each layer at 1.
Each seed holds out a different random fifth. No setting is chosen on held-out rows.
"""

import statistics
from collections import Counter
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.common import command_line, paired_training, report
from gosgd.regularizers import VarianceConstancy
from gosgd.trainers import models
from gosgd.trainers.data.sampling.stratified_split import stratified_split
from gosgd.trainers.models.mlp import MlpConfig

BATCH_SIZE = 20
N = 10
GAMMA = 0.01
RATE = 0.01
HIDDEN = [256] * 4
ACTIVATIONS = ("relu", "elu", "selu")
ARMS = ("none", "batch", "vcl")
TABLES = ("iris", "wine", "breast_cancer", "digits", "diabetes")
STEPS = 1000
CLAIM = "the paper's table 4, wins of none / batch norm / VCL on 44 tables: ReLU 9/15/27, ELU 14/16/23, SELU 11/15/28"

Split = tuple[Tensor, Tensor, Tensor, Tensor]


def table(name: str) -> tuple[np.ndarray[Any, Any], np.ndarray[Any, Any]]:
    """Features and classes of a table; the classes of `diabetes` are values below and above the median."""
    from sklearn import datasets

    x, y = getattr(datasets, f"load_{name}")(return_X_y=True)
    return x, (y > np.median(y)).astype(np.int64) if name == "diabetes" else y.astype(np.int64)


def split(name: str, seed: int) -> Split:
    """Stratified split into four fifths for training and one held out, standardised with the training rows."""
    x, y = table(name)
    train, test = stratified_split(y, round(len(y) / 5), seed)
    mean, std = x[train].mean(0), x[train].std(0)
    ready = torch.from_numpy(((x - mean) / np.where(std > 0, std, 1)).astype(np.float32))
    labels = torch.from_numpy(y)
    return ready[train], labels[train], ready[test], labels[test]


def trained(name: str, activation: str, arm: str, clip: bool, seed: int, steps: int) -> paired_training.Row:
    """Train once and evaluate."""
    x, y, held_x, held_y = split(name, seed)
    torch.manual_seed(seed)
    config = MlpConfig(
        hidden=HIDDEN,
        activation=activation,  # type: ignore[arg-type]
        normalization="batch" if arm == "batch" else "none",
    )
    model: nn.Module = models.build(config, tuple(x.shape[1:]), int(y.max()) + 1)
    regularizer = None
    if arm == "vcl":
        regularizer = VarianceConstancy(model, weight=GAMMA, n=N, example_inputs=x[:BATCH_SIZE])
    optimizer = torch.optim.SGD(paired_training.groups(model, regularizer), lr=RATE, momentum=0.9)
    paired_training.fit(
        model,
        optimizer,
        x,
        y,
        steps=steps,
        batch_size=BATCH_SIZE,
        seed=seed,
        regularizer=regularizer,
        clip=1.0 if clip else None,
        schedule=lambda step: 1.0 if step < 0.7 * steps else 0.1,
    )
    return {"accuracy": paired_training.accuracy(model, held_x, held_y)}


def compare(
    results: paired_training.Results, names: list[str], activations: list[str], seeds: int, steps: int
) -> list[paired_training.Row]:
    """Train every variant on every table with every seed."""
    rows = []
    for name in names:
        for activation in activations:
            for clip in (False, True):
                for arm in ARMS:
                    found = []
                    for seed in range(seeds):
                        key = {"table": name, "activation": activation, "clip": clip, "arm": arm, "seed": seed}
                        run = results.get(
                            key | {"steps": steps},
                            lambda: trained(name, activation, arm, clip, seed, steps),  # noqa: B023
                        )
                        found.append(run["accuracy"])
                    rows.append(
                        {"table": name, "activation": activation, "clip": clip, "arm": arm, "accuracies": found}
                    )
    return rows


def show(rows: list[paired_training.Row], steps: int) -> None:
    """Print the table and the wins."""
    print(f"\naccuracy in percent, mean ± standard deviation over held-out fifths, {steps} steps of {BATCH_SIZE}")
    cases: dict[tuple[str, str, bool], dict[str, list[float]]] = {}
    for row in rows:
        cases.setdefault((row["table"], row["activation"], row["clip"]), {})[row["arm"]] = row["accuracies"]
    wins: dict[tuple[str, bool], Counter[str]] = {}
    lines = []
    for (name, activation, clip), found in cases.items():
        means = {arm: statistics.fmean(values) for arm, values in found.items()}
        best = max(means.values())
        counted = wins.setdefault((activation, clip), Counter())
        counted.update(arm for arm in ARMS if means[arm] == best)
        cells = [
            f"{100 * means[arm]:.2f}" + (f" ± {100 * statistics.stdev(found[arm]):.2f}" if len(found[arm]) > 1 else "")
            for arm in ARMS
        ]
        lines.append([name, activation, "1" if clip else "-", *cells])
    print(report.table(["table", "activation", "clip", *ARMS], lines))
    print("\ntables on which each has the best mean (equals count for all)")
    lines = [
        [activation, "1" if clip else "-", *(str(won[arm]) for arm in ARMS)] for (activation, clip), won in wins.items()
    ]
    print(report.table(["activation", "clip", *ARMS], lines))
    print(f"{CLAIM}\n")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.tabular_data", __doc__)
    parser.add_argument("--tables", type=command_line.some_of(TABLES), default=",".join(TABLES), help="(%(default)s)")
    parser.add_argument(
        "--activations", type=command_line.some_of(ACTIVATIONS), default=",".join(ACTIVATIONS), help="(%(default)s)"
    )
    paired_training.add_options(parser, seeds=5, steps=STEPS)
    given, found = command_line.begin(parser, arguments, seeds=1, steps=2)
    torch.set_num_threads(1)
    names, activations = given.tables.split(","), given.activations.split(",")
    if given.quick:
        names, activations = names[:1], activations[:1]
    with command_line.mistakes(parser):
        known = paired_training.Results(given.results)
    rows = compare(known, names, activations, given.seeds, given.steps)
    show(rows, given.steps)
    report.finish(given, found, rows)


if __name__ == "__main__":
    report.run(main)
