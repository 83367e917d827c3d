"""Measures of a run: functions `(folder, summary, task) -> figures` whose results are saved as JSON."""

import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from benchmarks.common import evaluation_curves, paired_training, train_command
from benchmarks.papers.consensus_readings import consensus_ratio
from benchmarks.papers.recipe import Task
from gosgd.regularizers import Reve, VarianceConstancy
from gosgd.regularizers.analysis.binary_activations import binarize, fine_tune, relus
from gosgd.regularizers.analysis.neuron_modes import fit_modes
from gosgd.trainers import models
from gosgd.trainers.config import RunConfig
from gosgd.trainers.evaluation.completed_run import load_completed_run
from gosgd.trainers.evaluation.held_out_metrics import evaluate
from gosgd.trainers.local_step.components import build_initial_model
from gosgd.trainers.run_files.run_directory import RunDirectory

Summary = dict[str, Any]

_TOGETHER = ("fully_sync", "persyn", "easgd", "matrix")
_COORDINATES = 6
_SAMPLES = 2_000
_GRID = 80
_FINE_TUNING_RATES = (1e-3, 1e-4)
_FINE_TUNING_SHARE = 0.02
"""Steps at each learning rate after a layer is binarized, as a fraction of the training's steps."""
_LEAST_FINE_TUNING_STEPS = 100


def accuracy(folder: Path, summary: Summary, task: Task) -> float:
    """Held-out accuracy of the final consensus model in percent."""
    return 100 * float(summary["accuracy"])


def error(folder: Path, summary: Summary, task: Task) -> float:
    """Held-out error of the final consensus model in percent."""
    return 100 - accuracy(folder, summary, task)


def seconds(folder: Path, summary: Summary, task: Task) -> float:
    """Duration of 100 steps of a worker, from the median of its metrics without the first line (start-up)."""
    paces = [line["samples_per_second"] for line in train_command.lines(folder / "workers" / "0" / "metrics.jsonl")[1:]]
    return float(100 * task.settings["data"]["batch_size"] / statistics.median(paces))


def points(folder: Path, summary: Summary, task: Task) -> dict[str, Any]:
    """Evaluations during training, with the metrics of the workers at the same steps."""
    exchange = task.settings["exchange"]
    together = task.workers == 1 or (exchange["method"] in _TOGETHER and exchange.get("mode") != "async")
    found = evaluation_curves.points(folder, together, task.settings["data"]["batch_size"])
    log = {line["step"]: line for line in train_command.lines(folder / "workers" / "0" / "metrics.jsonl")}
    weights = {one["name"]: one["weight"] for one in task.settings.get("regularizers", [])}
    evaluations = {line["step"]: line for line in train_command.lines(folder / "metrics.jsonl")}
    for point in found:
        if "simulate" in task.settings:
            point["simulated_seconds"] = evaluations[point["evaluated_step"]]["simulated_seconds"]
        for name, value in log.get(point["evaluated_step"], {}).get("regularizers", {}).items():
            point[f"{name}_loss"] = value / weights[name]
        if "test_accuracy" in point:
            point["test_error"] = 100 * (1 - point["test_accuracy"])
            point["test_accuracy"] *= 100
    final = {"accuracy": accuracy(folder, summary, task)} if "accuracy" in summary else {}
    return {"points": found, "loss": summary["loss"], **final}


def reve_losses(folder: Path, summary: Summary, task: Task) -> dict[str, Any]:
    """`points`, and REVE's loss on held-out samples before and after training, even for a run without REVE."""
    from gosgd.launch.inspection.layer_analysis import first_batches

    finished = load_completed_run(RunDirectory(folder))
    initial = build_initial_model(finished.run, finished.data, torch.device("cpu"))
    losses = {}
    for name, model in (("initial", initial), ("final", finished.model)):
        reve = Reve(model.train(), weight=1.0)
        of_batches = []
        for x, y in first_batches(finished.data.test_batches(), _SAMPLES):
            model(x)
            of_batches.append(reve(y).item())
        losses[name] = statistics.fmean(of_batches)
    return points(folder, summary, task) | {"reve": losses}


def densities(folder: Path, summary: Summary, task: Task) -> dict[str, Any]:
    """Densities of the first coordinates of Z = P h: h is the input of the last layer, P projects on its row space."""
    from gosgd.launch.inspection.layer_analysis import first_batches, projected_inputs

    finished = load_completed_run(RunDirectory(folder))
    z = projected_inputs(finished.model, list(first_batches(finished.data.test_batches(), _SAMPLES)))
    assert z is not None, "the models of these recipes end with a linear layer"
    z = z[:, z.std(0) > 0]
    shown = []
    for values in z.mT[:_COORDINATES]:
        low, high = (float(values.quantile(q)) for q in (0.002, 0.998))
        histogram = torch.histogram(values, _GRID, range=(low, high), density=True)
        shown.append({"from": low, "to": high, "density": [round(v, 6) for v in histogram.hist.tolist()]})
    separation = float(fit_modes(z).separation.median())
    return {"coordinates": shown, "separation": separation, "error": error(folder, summary, task)}


def binary(folder: Path, summary: Summary, task: Task) -> dict[str, float]:
    """Accuracy with one binarized ReLU and retuned later layers, for the first, a middle and the last ReLU."""
    finished = load_completed_run(RunDirectory(folder))
    names = list(relus(finished.model))
    chosen = dict.fromkeys(names[at] for at in (-1, len(names) // 2, 0))
    found = {"ReLU": accuracy(folder, summary, task)}
    steps = max(_LEAST_FINE_TUNING_STEPS, round(_FINE_TUNING_SHARE * summary["steps"]))
    for name in chosen:
        stream = finished.data.batches(rank=0, world_size=1, seed=task.seed)
        changed, parameters = binarize(finished.model, name, [next(stream) for _ in range(16)])
        if parameters:
            for lr in _FINE_TUNING_RATES:
                fine_tune(changed, parameters, (next(stream) for _ in range(steps)), lr)
        stream.close()
        found[f"layer {names.index(name) + 1}"] = (
            100 * evaluate(finished.task, changed, finished.data.test_batches())["accuracy"]
        )
    return found


def cpu_seconds(task: Task) -> float:
    """CPU time of 100 steps on random CIFAR-100 batches, which other processes affect less than wall-clock time."""
    run = RunConfig.model_validate(task.settings)
    batch_size, steps = task.settings["data"]["batch_size"], task.settings["train"]["steps"]
    shape, classes = (3, 32, 32), 100
    torch.set_num_threads(1)
    torch.manual_seed(task.seed)
    x, y = torch.randn(batch_size, *shape), torch.randint(classes, (batch_size,))
    model = models.build(run.model, shape, classes)
    vcl = None
    for options in task.settings.get("regularizers", []):
        vcl = VarianceConstancy(model, weight=options["weight"], n=options["n"], example_inputs=x)
    sgd = {key: value for key, value in task.settings["optimizer"].items() if key != "name"}
    optimizer = torch.optim.SGD(paired_training.groups(model, vcl), **sgd)

    def duration(steps: int) -> float:
        began = time.process_time()
        paired_training.fit(
            model,
            optimizer,
            x,
            y,
            steps=steps,
            batch_size=batch_size,
            seed=task.seed,
            regularizer=vcl,
            clip=run.train.clip_layers,
        )
        return time.process_time() - began

    duration(1)  # the first step prepares kernels and buffers
    return float(100 * duration(steps) / steps)


WITHOUT_RUN: dict[str, Callable[[Task], Any]] = {"cpu_seconds": cpu_seconds, "consensus_ratio": consensus_ratio}
"""Measures that this process computes from the settings alone."""

MEASURES: dict[str, Callable[[Path, Summary, Task], Any]] = {
    function.__name__: function for function in (accuracy, error, seconds, points, reve_losses, densities, binary)
}
