"""Tensor operations in one training step with each regularizer. Each is about one kernel launch.

The counts do not depend on the machine, so the CUDA emulator can produce them. Views and allocations are not counted.
SHADE's formula runs uncompiled here, which is the worst case; with Triton, each of its calls becomes a few kernels.
"""

import importlib
from collections.abc import Sequence
from typing import Any
from unittest import mock

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.common import command_line, report
from benchmarks.speed.trainer import images
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.regularizers import layer_batching, shade
from gosgd.trainers.data.base import ImageConfig
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.sampling.samples import RawData
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import build_initial_model
from gosgd.trainers.solo import SoloTrainer

_WITHOUT_KERNEL = ("_record_function", "empty", "_unsafe_view", "promote_types")


class OperationCounter(TorchDispatchMode):  # type: ignore[no-untyped-call, unused-ignore]
    """Counts the operations in its block, and separately those in SHADE's compilable formula."""

    total = in_formula = formula_calls = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.total += not func.is_view and not func.__name__.startswith(_WITHOUT_KERNEL)
        return func(*args, **(kwargs or {}))

    def formula(self, *arguments: Any) -> Any:
        """Run the uncompiled formula."""
        before = self.total
        result = shade._loss_and_statistics(*arguments)
        self.in_formula += self.total - before
        self.formula_calls += 1
        return result


def resnet50(classes: int) -> torch.nn.Module:
    """Build ResNet-50, which is the default ResNet of transformers."""
    transformers = importlib.import_module("transformers")
    model: torch.nn.Module = transformers.ResNetForImageClassification(transformers.ResNetConfig(num_labels=classes))
    return model


def count(regularizer: str, overrides: Sequence[str] = (), side: int = 32, device: str = "cuda:0") -> dict[str, int]:
    """Count the second step of the recipe `cifar10` on random images; `regularizer` may be `none`."""
    chosen = [] if regularizer == "none" else [f"regularizers=[{{name: {regularizer}}}]"]
    run = read_run_config("cifar10", [*overrides, *chosen]).config
    assert isinstance(run.data, ImageConfig)
    source = images(side, samples=4 * run.data.batch_size)
    data = MapStyleData(RawData(source, source, 10), run.data).to(device)
    model = build_initial_model(run, data, data.device)
    batches = data.batches(rank=0, world_size=1, seed=0)
    trainer = SoloTrainer(run, model, batches, data.device, regularizer_setup.build(run, model, data))
    for step in range(2):
        counter = OperationCounter()  # type: ignore[no-untyped-call, unused-ignore]
        with mock.patch.object(shade, "_compiled_loss", counter.formula), counter:
            trainer.step_at(step)
    return {"operations": counter.total, "compilable": counter.in_formula, "compilable_calls": counter.formula_calls}


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("gpu.operations", __doc__)
    parser.add_argument("--batch", type=command_line.COUNT, default=4, help="batch size of ResNet-50")
    parser.add_argument("--side", type=command_line.COUNT, default=224, help="image size of ResNet-50")
    given, found = command_line.begin(parser, arguments, side=32)
    if not torch.cuda.is_available():
        parser.error("got no GPU, expected one or the CUDA emulator (make cuda-stand-in)")
    resnet = [
        "model={name: 'benchmarks.gpu.operations:resnet50'}",
        f"data.batch_size={given.batch}",
        f"data.augment.crop={given.side}",
    ]
    results = {f"cifar10, {name}": count(name) for name in ("none", "shade", "vcl", "reve", "mean_square")}
    results |= {f"ResNet-50, {name}": count(name, resnet, given.side + 4) for name in ("none", "shade")}
    with mock.patch.dict(layer_batching.BUCKET_ELEMENTS, cuda=0):  # as with a very large batch
        results["ResNet-50, shade, no small layer"] = count("shade", resnet, given.side + 4)
    rows = [[name, *map(str, counts.values())] for name, counts in results.items()]
    print(report.table(["step", "operations", "of these compilable", "in calls"], rows))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
