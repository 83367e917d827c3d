"""MaxMin compared with ReLU at equal parameter count on 10,000 images of CIFAR-10, paired by seed.

Uses the 200K CNN of the thesis (3.4.2); the width with MaxMin is chosen for the same number of parameters (3.3.4). The
learning rate of each activation is chosen on 2,000 further training images with a separate seed. SGD with momentum 0.9;
the rate rises during the first tenth of the steps and then follows a cosine. `--results` makes the run resumable.
"""

from __future__ import annotations

import math
import statistics
from typing import Any

import torch
from torch import Tensor

from benchmarks.common import command_line, paired_training, report
from gosgd.trainers import models
from gosgd.trainers.data import DATA
from gosgd.trainers.data.images.cifar import Cifar10Config
from gosgd.trainers.data.normalization import moments
from gosgd.trainers.data.sampling.samples import TensorSource
from gosgd.trainers.data.sampling.stratified_split import balanced_subset
from gosgd.trainers.models import parameter_count
from gosgd.trainers.models.cnn import CnnConfig

BATCH_SIZE = 128
SAMPLES = 10_000
VALIDATION = 2_000
EPOCHS = 10.0
RATES = [0.2, 0.1, 0.07, 0.05, 0.03, 0.02]
WARM_UP = 0.1
CHOOSING_SEED = 1000
WEIGHT_DECAY = 1e-4
ACTIVATIONS = ("relu", "maxmin")
CLAIM = "the thesis' table 3.1: MaxMin ahead at every parameter count, by 2.6 to 4.3 points on all of CIFAR-10"


def images(root: str, samples: int, validation: int, device: torch.device) -> dict[str, tuple[Tensor, Tensor]]:
    """Training, validation and test images, normalised with the training images."""
    sets = DATA.get("cifar10")(Cifar10Config(root=root))
    pool = balanced_subset(sets.train, samples + validation)
    assert isinstance(pool, TensorSource) and isinstance(sets.test, TensorSource)
    # The files are in random order, so the first samples are a random subset.
    halves = {
        "training": (pool.x[:samples], pool.labels[:samples]),
        "validation": (pool.x[samples:], pool.labels[samples:]),
        "test": (sets.test.x, sets.test.labels),
    }
    mean, std = (part.float().view(-1, 1, 1) for part in moments(halves["training"][0]))
    return {name: (((x.float() - mean) / std).to(device), y.to(device)) for name, (x, y) in halves.items()}


def mirrored(batch: Tensor, generator: torch.Generator) -> Tensor:
    """Flip each image horizontally with probability 1/2."""
    flip = torch.rand(len(batch), generator=generator).to(batch.device) < 0.5
    return torch.where(flip[:, None, None, None], batch.flip(3), batch)


def trained(
    activation: str, rate: float, seed: int, data: dict[str, tuple[Tensor, Tensor]], half: str, epochs: float
) -> paired_training.Row:
    """Train once and evaluate."""
    x, y = data["training"]
    torch.manual_seed(seed)
    model = models.build(CnnConfig(activation=activation), tuple(x.shape[1:]), 10).to(x.device)  # type: ignore[arg-type]
    steps = max(1, round(epochs * (len(x) // BATCH_SIZE)))
    optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9, weight_decay=WEIGHT_DECAY)
    paired_training.fit(
        model,
        optimizer,
        x,
        y,
        steps=steps,
        batch_size=BATCH_SIZE,
        seed=seed,
        augment=mirrored,
        schedule=lambda step: min(1.0, (step + 1) / (WARM_UP * steps)) * 0.5 * (1 + math.cos(math.pi * step / steps)),
    )
    return {
        "accuracy": paired_training.accuracy(model, *data[half]),
        "parameters": parameter_count(model),
        "steps": steps,
    }


def compare(
    data: dict[str, tuple[Tensor, Tensor]],
    results: paired_training.Results,
    rates: list[float],
    seeds: int,
    epochs: float,
) -> dict[str, Any]:
    """Choose the learning rate of each activation, then train both with every seed."""
    chosen, searched, parameters = {}, [], {}
    found: dict[str, list[float]] = {name: [] for name in ACTIVATIONS}
    for name in ACTIVATIONS:
        rows = []
        for rate in rates:
            key = {"for": "rate", "activation": name, "rate": rate, "epochs": epochs}
            rows.append(
                results.get(key, lambda: trained(name, rate, CHOOSING_SEED, data, "validation", epochs))  # noqa: B023
            )
        chosen[name] = max(rows, key=lambda row: row["accuracy"])["rate"]
        searched += rows
    for seed in range(seeds):
        for name in ACTIVATIONS:
            key = {"for": "test", "activation": name, "rate": chosen[name], "seed": seed, "epochs": epochs}
            row = results.get(key, lambda: trained(name, chosen[name], seed, data, "test", epochs))  # noqa: B023
            found[name].append(row["accuracy"])
            parameters[name] = row["parameters"]
    gain = paired_training.paired(a - b for a, b in zip(found["maxmin"], found["relu"], strict=True))
    return {
        "epochs": epochs,
        "training_samples": len(data["training"][0]),
        "chosen": chosen,
        "searched": searched,
        "parameters": parameters,
        "accuracies": found,
        "gain": gain,
    }


def show(compared: dict[str, Any]) -> None:
    """Print the table."""
    count, epochs = compared["training_samples"], compared["epochs"]
    print(f"\nCIFAR-10, {count:,} training images, {epochs:g} epochs, accuracy in percent")
    rows = [
        [
            name,
            f"{compared['parameters'][name]:,}",
            f"{compared['chosen'][name]:g}",
            f"{100 * statistics.fmean(found):.2f}",
            ", ".join(f"{100 * accuracy:.2f}" for accuracy in found),
        ]
        for name, found in compared["accuracies"].items()
    ]
    print(report.table(["activation", "parameters", "learning rate", "mean", "by seed"], rows))
    print(f"maxmin less relu: {paired_training.points(compared['gain'])} points; {CLAIM}\n")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.maxmin", __doc__)
    parser.add_argument("--data-root", default="data", metavar="DIR", help="folder with the python batches of CIFAR-10")
    parser.add_argument("--epochs", type=command_line.above_zero, default=EPOCHS)
    paired_training.add_options(parser, seeds=3)
    given, found = command_line.begin(parser, arguments, seeds=1, epochs=1.0)
    torch.set_num_threads(1)
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    rates, sizes = RATES, (SAMPLES, VALIDATION)
    if given.quick:
        rates, sizes = RATES[1:2], (256, 128)
    with command_line.mistakes(parser):
        data, known = images(given.data_root, *sizes, device), paired_training.Results(given.results)
    if given.quick:
        data["test"] = (data["test"][0][:200], data["test"][1][:200])
    compared = compare(data, known, rates, given.seeds, given.epochs)
    show(compared)
    report.finish(given, found, compared)


if __name__ == "__main__":
    report.run(main)
