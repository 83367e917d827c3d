"""SHADE before and after batch normalization, beside weight decay and mean(y^2), with few images of CIFAR-10.

A narrow ResNet or Inception trains with SGD and a cosine schedule on the central 28x28 pixels, without augmentation.
Each weight is chosen among powers of ten with a separate seed, on the last 5,000 training images. Variants with the
same seed have the same initial weights, images and batches. `--results` makes the run resumable.
"""

import math
import statistics
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from benchmarks.accuracy.small_sample import CHOOSING_SEED, choose
from benchmarks.common import command_line, paired_training, report
from gosgd.regularizers import MeanSquare, Shade
from gosgd.trainers import models
from gosgd.trainers.data.images.cifar import Cifar10Config, cifar10
from gosgd.trainers.data.sampling.samples import TensorSource
from gosgd.trainers.models.inception import InceptionConfig
from gosgd.trainers.models.wide_resnet import WideResNetConfig

BATCH_SIZE = 32
MODELS = {"wide_resnet": WideResNetConfig(depth=10, k=1, width=0.5), "inception": InceptionConfig(width=0.125)}
ARMS: dict[str, tuple[Any, list[float]]] = {
    "none": (None, [0.0]),
    "weight_decay": (None, [1e-1, 1e-2, 1e-3]),
    "mean_square": (MeanSquare, [10.0, 1.0, 1e-1, 1e-2]),
    "shade_at_layer": (partial(Shade, at="layer"), [1e-1, 1e-2, 1e-3]),
    "shade": (Shade, [1e-1, 1e-2, 1e-3]),
}
"""The regularizer of each variant, and the weights with which its search begins."""

Images = tuple[Tensor, Tensor]


def load_images(root: str) -> dict[str, Images]:
    """The training, validation and test images as bytes, with their labels."""
    data = cifar10(Cifar10Config(root=root))
    assert isinstance(data.train, TensorSource) and isinstance(data.test, TensorSource)
    x, y, end = data.train.x, data.train.labels, len(data.train.x) * 9 // 10
    return {"train": (x[:end], y[:end]), "validation": (x[end:], y[end:]), "test": (data.test.x, data.test.labels)}


@dataclass
class Study:
    """Trains the variants of one model on `samples` images."""

    images: dict[str, Images]
    results: paired_training.Results
    model: str
    samples: int
    steps: int
    device: torch.device

    def result(self, arm: str, seed: int, held_out: str, weight: float) -> paired_training.Row:
        """Accuracy and loss of one run on the validation or test images."""
        key = {"for": held_out, "model": self.model, "N": self.samples, "steps": self.steps}
        key |= {"arm": arm, "weight": weight, "seed": seed}
        return self.results.get(key, partial(self._train, arm, seed, held_out, weight))

    def _inputs(self, images: Tensor) -> Tensor:
        return images[..., 2:30, 2:30].to(self.device) / 127.5 - 1

    def _train(self, arm: str, seed: int, held_out: str, weight: float) -> paired_training.Row:
        torch.manual_seed(seed)
        images, labels = self.images["train"]
        chosen = torch.randperm(len(images))[: self.samples]
        x, y = self._inputs(images[chosen]), labels[chosen].to(self.device)
        model = models.build(MODELS[self.model], (3, 28, 28), 10).to(self.device)
        kind, _ = ARMS[arm]
        paired_training.fit(
            model,
            torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=weight if kind is None else 0.0),
            x,
            y,
            steps=self.steps,
            batch_size=BATCH_SIZE,
            seed=seed,
            regularizer=None if kind is None else kind(model, weight=weight, example_inputs=x[:BATCH_SIZE]),
            schedule=lambda step: (1 + math.cos(math.pi * step / self.steps)) / 2,
        )
        images, labels = self.images[held_out]
        with torch.no_grad():
            logits = torch.cat([model.eval()(self._inputs(some)) for some in torch.split(images, 50)]).cpu()
        if not logits.isfinite().all():
            return {"accuracy": 0.0, "loss": math.inf, "diverged": True}
        return {
            "accuracy": int((logits.argmax(1) == labels).sum()) / len(labels),
            "loss": float(functional.cross_entropy(logits, labels)),
            "training": paired_training.accuracy(model, x, y),
        }


def show(compared: dict[str, Any]) -> None:
    """Print the means over the seeds, and the gains paired by seed."""
    rows = []
    for arm, found in compared.items():
        row = [arm, f"{found['weight']:g}", "", "", ""]
        if runs := found["runs"]:
            pairs = zip(runs, compared["none"]["runs"], strict=True)
            gain = paired_training.paired(own["accuracy"] - plain["accuracy"] for own, plain in pairs)
            accuracy, loss = (statistics.fmean(run[key] for run in runs) for key in ("accuracy", "loss"))
            row[2:] = f"{100 * accuracy:.1f}", paired_training.points(gain), f"{loss:.2f}"
        rows.append(row)
    print(report.table(["arm", "weight", "test accuracy", "gain in points", "test loss"], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.normalized_network", __doc__)
    parser.add_argument("--data-root", default="data", metavar="DIR", help="folder of CIFAR-10's files")
    parser.add_argument("--model", choices=MODELS, default="wide_resnet")
    parser.add_argument("--samples", type=command_line.COUNT, default=250, help="training images (%(default)s)")
    parser.add_argument("--arms", type=command_line.some_of(ARMS), default=",".join(ARMS), help="beside none")
    parser.add_argument("--only-weights", action="store_true", help="end after the search on the validation images")
    paired_training.add_options(parser, seeds=5, steps=300)
    given, machine = command_line.begin(parser, arguments, seeds=1, steps=2, samples=4)
    torch.set_num_threads(1)
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    with command_line.mistakes(parser):
        images, results = load_images(given.data_root), paired_training.Results(given.results)
    study, compared = Study(images, results, given.model, given.samples, given.steps, device), {}
    for arm in dict.fromkeys(["none", *given.arms.split(",")]):
        validated = partial(study.result, arm, CHOOSING_SEED, "validation")
        weight, searched = choose(ARMS[arm][1][: 1 if given.quick else None], validated)
        runs = [study.result(arm, seed, "test", weight) for seed in range(0 if given.only_weights else given.seeds)]
        compared[arm] = {"weight": weight, "searched": searched or [validated(weight)], "runs": runs}
    show(compared)
    report.finish(given, machine, compared)


if __name__ == "__main__":
    report.run(main)
