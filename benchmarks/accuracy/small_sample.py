"""Accuracy with few samples of MNIST-M: weight decay, SHADE, REVE, VCL and the control mean(y^2), paired by seed.

Uses the CNN and the protocol of the thesis (4.4.3.1): three convolutions, Adam at 0.001, batches of 50, pixels in
[-1, 1], nested subsets with N / 10 samples per class. Each weight is chosen among powers of ten on the 5,000 validation
digits with a separate seed, at N = 100 (for 100 and 250) and N = 500 (for 500 and 1,000). `--results` makes the run
resumable.
"""

import statistics
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.common import command_line, paired_training, report
from gosgd.regularizers import REGULARIZERS, Regularizer
from gosgd.trainers import models
from gosgd.trainers.data.images.mnist_m import MnistMConfig, mnist_m
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.trainers.data.sampling.stratified_split import balanced_subset
from gosgd.trainers.models.lenet import LeNetConfig

BATCH_SIZE = 50
SIZES = (100, 250, 500, 1000)
CHOSEN_AT = {100: 100, 250: 100, 500: 500, 1000: 500}
CHOOSING_SEED = 1000
LEAST = 1e-7
STEPS = 500

WEIGHTS: dict[str, list[float]] = {
    "none": [0.0],
    "weight_decay": [1e-3, 1e-4, 1e-5],
    "shade": [1e-1, 1e-2, 1e-3],
    "reve": [1e-2, 1e-3, 1e-4],
    "vcl": [10.0, 1.0, 0.1],
    "mean_square": [10.0, 1.0, 0.1],
}
"""Initial weights of the search; losses that average over neurons need larger weights than sums."""

CLAIM = "the thesis claims 10 to 15 points for SHADE below 1,000 samples (4.4.3)"


class Images:
    """MNIST-M as tensors on a device, pixels in [-1, 1]."""

    def __init__(self, root: str, backgrounds: str, device: torch.device) -> None:
        self._sets: dict[str, RawData] = {
            held_out: mnist_m(MnistMConfig(root=root, backgrounds=backgrounds, held_out=held_out))
            for held_out in ("validation", "test")
        }
        self._device = device

    def train(self, count: int) -> tuple[Tensor, Tensor]:
        """Nested subset of `count` samples."""
        return self._ready(balanced_subset(self._sets["test"].train, count))

    def held_out(self, half: str, most: int | None = None) -> tuple[Tensor, Tensor]:
        """Validation or test data."""
        x, y = self._ready(self._sets[half].test)
        return x[:most], y[:most]

    def _ready(self, source: Any) -> tuple[Tensor, Tensor]:
        assert isinstance(source, TensorSource)
        return (source.x.float() / 127.5 - 1).to(self._device), source.labels.to(self._device)


def network(seed: int, device: torch.device) -> nn.Module:
    """CNN of the thesis."""
    torch.manual_seed(seed)
    return models.build(LeNetConfig(kernels=[5, 3, 3], pool=2), (3, 28, 28), 10).to(device)


def regularized(arm: str, weight: float, model: nn.Module, example: Tensor) -> Regularizer | None:
    """Regularizer of a variant, or None."""
    if arm in ("none", "weight_decay"):
        return None
    return REGULARIZERS.get(arm)(model, weight=weight, example_inputs=example)


def trained(
    arm: str, weight: float, seed: int, train: tuple[Tensor, Tensor], held_out: tuple[Tensor, Tensor], steps: int
) -> paired_training.Row:
    """Train once and evaluate."""
    x, y = train
    model = network(seed, x.device)
    regularizer = regularized(arm, weight, model, x[:BATCH_SIZE])
    decay = weight if arm == "weight_decay" else 0.0
    optimizer = torch.optim.Adam(paired_training.groups(model, regularizer, decay), lr=1e-3)
    clip = 1.0 if arm == "vcl" else None
    paired_training.fit(
        model, optimizer, x, y, steps=steps, batch_size=BATCH_SIZE, seed=seed, regularizer=regularizer, clip=clip
    )
    if not all(parameter.isfinite().all() for parameter in model.parameters()):
        return {"accuracy": 0.1, "diverged": True}  # the weight is too large
    if regularizer is not None:
        regularizer.remove()
    return {"accuracy": paired_training.accuracy(model, *held_out), "training": paired_training.accuracy(model, x, y)}


def choose(
    start: list[float], validated: Callable[[float], paired_training.Row]
) -> tuple[float, list[paired_training.Row]]:
    """Find the weight with the best accuracy; return it with the runs of the search.

    The search continues in steps of a factor of ten while the best weight is the smallest or the largest one tried.

    Args:
        start: weights in descending order, a factor of ten apart; a single one is returned without a search.
        validated: trains with a weight and returns the result.
    """
    if len(start) == 1:
        return start[0], []
    rows = [validated(weight) for weight in start]
    while True:
        best = max(range(len(rows)), key=lambda at: float(rows[at]["accuracy"]))
        weight = float(rows[best]["weight"])
        if best == 0 and not rows[0].get("diverged"):
            rows.insert(0, validated(float(f"{10 * weight:g}")))
        elif best == len(rows) - 1 and weight > LEAST:
            rows.append(validated(float(f"{weight / 10:g}")))
        else:
            return weight, rows


def compare(
    images: Images,
    results: paired_training.Results,
    names: list[str],
    sizes: list[int],
    seeds: int,
    steps: int,
    most: int | None,
) -> dict[str, Any]:
    """Choose the weights, then train every variant with every seed."""
    validation, test = images.held_out("validation", most), images.held_out("test", most)
    chosen: dict[str, dict[int, float]] = {name: {} for name in names}
    searched: list[paired_training.Row] = []
    for at in sorted({CHOSEN_AT[size] for size in sizes}):
        train = images.train(at)
        for name in names:

            def validated(weight: float) -> paired_training.Row:
                key = {"for": "weight", "arm": name, "N": at, "weight": weight, "steps": steps}  # noqa: B023
                return results.get(key, lambda: trained(name, weight, CHOOSING_SEED, train, validation, steps))  # noqa: B023

            chosen[name][at], rows = choose(WEIGHTS[name], validated)
            searched += rows
    found: dict[str, dict[int, list[float]]] = {name: {size: [] for size in sizes} for name in names}
    for size in sizes:
        train = images.train(size)
        for seed in range(seeds):
            for name in names:
                weight = chosen[name][CHOSEN_AT[size]]
                key = {"for": "test", "arm": name, "N": size, "weight": weight, "seed": seed, "steps": steps}
                row = results.get(key, lambda: trained(name, weight, seed, train, test, steps))  # noqa: B023
                found[name][size].append(row["accuracy"])
    gains = {
        name: {
            size: paired_training.paired(a - b for a, b in zip(found[name][size], found["none"][size], strict=True))
            for size in sizes
        }
        for name in names
    }
    return {"steps": steps, "chosen": chosen, "searched": searched, "accuracies": found, "gains": gains}


def show(compared: dict[str, Any], sizes: list[int]) -> None:
    """Print the tables."""
    names = list(compared["accuracies"])
    print(
        f"\nMNIST-M, {compared['steps']} steps of {BATCH_SIZE}, accuracy in percent (mean over seeds), weights chosen"
    )
    header = ["arm", *(f"N = {size}" for size in sizes), *(f"weight, N = {at}" for at in compared["chosen"]["none"])]
    rows = []
    for name in names:
        means = [f"{100 * statistics.fmean(compared['accuracies'][name][size]):.2f}" for size in sizes]
        weights = [f"{weight:g}" for weight in compared["chosen"][name].values()]
        rows.append([name, *means, *weights])
    print(report.table(header, rows))
    print("\ngain over none in points, paired by seed, mean ± standard deviation")
    rows = [
        [name, *(paired_training.points(compared["gains"][name][size]) for size in sizes)]
        for name in names
        if name != "none"
    ]
    print(report.table(["arm", *(f"N = {size}" for size in sizes)], rows))
    print(f"{CLAIM}; mean_square is the control: smaller activations without modes\n")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.small_sample", __doc__)
    parser.add_argument("--data-root", default="data", metavar="DIR", help="folder of MNIST's files")
    parser.add_argument("--backgrounds", required=True, metavar="DIR|FILE.npz", help="natural images")
    parser.add_argument(
        "--arms",
        type=command_line.some_of(WEIGHTS),
        default=",".join(WEIGHTS),
        help=f"variants, of {', '.join(WEIGHTS)}; none is always included",
    )
    parser.add_argument(
        "--sizes",
        type=command_line.some_of(map(str, SIZES)),
        default=",".join(map(str, SIZES)),
        help="training samples (%(default)s)",
    )
    paired_training.add_options(parser, seeds=5, steps=STEPS)
    given, found = command_line.begin(parser, arguments, seeds=1, steps=3)
    torch.set_num_threads(1)
    names = ["none", *(name for name in given.arms.split(",") if name != "none")]
    sizes = [int(size) for size in given.sizes.split(",")]
    if given.quick:
        sizes = sizes[:1]
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    with command_line.mistakes(parser):
        images, known = Images(given.data_root, given.backgrounds, device), paired_training.Results(given.results)
    most = 200 if given.quick else None
    compared = compare(images, known, names, sizes, given.seeds, given.steps, most)
    show(compared, sizes)
    report.finish(given, found, compared)


if __name__ == "__main__":
    report.run(main)
