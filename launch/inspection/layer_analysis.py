"""Measures the layers of a run's final model and writes analysis.json and plots (`gosgd analyze`)."""

import copy
from argparse import Namespace
from collections.abc import Iterator, Sequence
from io import BytesIO
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.launch.errors import DONE, print_message
from gosgd.launch.output import load_pyplot, number, table, write_no_follow
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.regularizers.analysis.binary_activations import binarize, fine_tune, relus
from gosgd.regularizers.analysis.collect_activations import collect
from gosgd.regularizers.analysis.information_plane import InformationPlane, plot_plane
from gosgd.regularizers.analysis.neuron_modes import fit_modes, plot_modes
from gosgd.regularizers.analysis.veca import veca
from gosgd.regularizers.data_flow import ForwardTrace, trace
from gosgd.regularizers.edm import edm_loss, group_means
from gosgd.regularizers.layer_selection import Layers, linear_layers, named_layers, preactivation_layers, probe
from gosgd.regularizers.placement import last_called, output_heads
from gosgd.regularizers.row_space import row_space
from gosgd.trainers.evaluation.completed_run import CompletedRun, load_completed_run, load_weight_history
from gosgd.trainers.evaluation.held_out_metrics import evaluate
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.atomic_files import to_json, write_atomically
from gosgd.utils.errors import UserError

ANALYSES = ("scores", "modes", "binary", "information")
EDM_GROUPS = 8  # the EDM score splits a layer's units into this many groups and measures their covariance
SAMPLES_PER_LAYER = 5_000
"""Number of activation samples to collect per layer. Each spatial position of a convolution counts as a sample."""
BIMODAL_THRESHOLD = 2.0
"""A neuron counts as bimodal if the separation of its two modes (Ashman's D) exceeds this."""

Metrics = dict[str, Any]
Batch = tuple[Tensor, Tensor]


def run(args: Namespace) -> int:
    """Analyze a finished run.

    Raises:
        UserError: an option is invalid, or the directory contains no finished run.
    """
    analyses = selected_analyses(args.only)
    for name, minimum in (("samples", 4), ("steps", 1)):
        if getattr(args, name) < minimum:
            raise UserError(f"--{name}: got {getattr(args, name)}, expected {minimum} or more")
    if {"modes", "information"} & set(analyses):
        load_pyplot("--only modes,information")
    add_working_directory_to_path()
    torch.manual_seed(0)
    directory = RunDirectory(args.run_dir)
    trained_run = load_completed_run(directory)
    if not trained_run.task.has_classes:
        raise UserError(f"{directory.path}: only classification runs can be analyzed, but this run has no classes")
    if not trained_run.data.shape:
        raise UserError(
            f"{directory.path}: cannot analyze samples with several inputs, expected one input tensor per sample"
        )
    torch.set_num_threads(trained_run.run.train.threads)
    batches = list(first_batches(trained_run.data.test_batches(args.samples), args.samples))
    layers = selected_layers(trained_run.model, args.layers, batches)
    out_dir = directory.path / "analysis"
    out_dir.mkdir(exist_ok=True)
    results: Metrics = {
        "run": trained_run.run.name,
        "steps": trained_run.steps,
        "samples": sum(len(y) for _, y in batches),
        "accuracy": evaluate(trained_run.task, trained_run.model, batches)["accuracy"],
        "layers": {},
    }
    if {"scores", "modes"} & set(analyses):
        layer_outputs = collect(trained_run.model, layers, batches, SAMPLES_PER_LAYER)
        if (projected_features := projected_inputs(trained_run.model, batches)) is not None:
            layer_outputs["Z"] = projected_features
        results["layers"] = {name: layer_metrics(activations) for name, activations in layer_outputs.items()}
        if "modes" in analyses:
            png_buffer = BytesIO()
            plot_modes(dict(reversed(layer_outputs.items())), png_buffer, f"{trained_run.run.name}: ")
            write_no_follow(out_dir / "modes.png", png_buffer.getvalue())
    if "binary" in analyses:
        results["binary"] = binary_accuracies(trained_run, batches, args.steps)
    if "information" in analyses:
        plane = information_plane(trained_run, directory, layers, batches, args.steps)
        results["information"] = [point._asdict() for point in plane.points]
        png_buffer = BytesIO()
        plot_plane(plane.points, png_buffer, trained_run.data.classes)
        write_no_follow(out_dir / "information.png", png_buffer.getvalue())
    text = to_json(results, indent=2) + "\n"
    write_atomically(out_dir / "analysis.json", lambda path: path.write_text(text))
    print(text if args.json else format_results(results, out_dir), end="")
    return DONE


def selected_analyses(names: str | None) -> list[str]:
    """Parse `--only` into the names of the analyses to run."""
    analyses = list(ANALYSES) if names is None else [name.strip() for name in names.split(",")]
    if unknown_names := [name for name in analyses if name not in ANALYSES]:
        raise UserError(f"--only: got {unknown_names[0]!r}, expected some of {','.join(ANALYSES)}")
    return analyses


def selected_layers(model: nn.Module, patterns: str | None, batches: Sequence[Batch]) -> Layers:
    """Return the layers that match `--layers`; by default, all linear and convolution layers but the output heads."""
    if patterns is not None:
        return named_layers(model, [pattern.strip() for pattern in patterns.split(",")])
    return preactivation_layers(model, heads=output_heads(model, _trace(model, batches)))


def _trace(model: nn.Module, batches: Sequence[Batch]) -> ForwardTrace:
    return trace(model, (batches[0][0],), {}, samples=2)


def first_batches(batches: Iterator[Batch] | Any, samples: int) -> Iterator[Batch]:
    """Yield batches until `samples` samples are reached, truncating the last batch."""
    for x, y in batches:
        yield x[:samples], y[:samples]
        samples -= len(y)
        if samples <= 0:
            return


def projected_inputs(model: nn.Module, batches: Sequence[Batch]) -> Tensor | None:
    """Return the classifier's inputs projected onto the row space of its weights; None if it is not `nn.Linear`."""
    layers = linear_layers(model)
    name = last_called(layers, _trace(model, batches)) or ""
    head = layers.get(name)
    if not isinstance(head, nn.Linear):
        return None
    basis = row_space(head.weight.detach())
    inputs = [call[0] for x, _ in batches for call in probe(model, {name: head}, x)[name]]
    return torch.cat(inputs).flatten(0, -2) @ basis @ basis.mT


def layer_metrics(values: Tensor) -> Metrics:
    """Measure how correlated and how bimodal the units of one layer are, from its activations [samples, units]."""
    num_groups = min(EDM_GROUPS, values.shape[1])
    non_constant = values[:, values.std(0) > 0]
    separation = fit_modes(non_constant).separation if non_constant.shape[1] else torch.zeros(1)
    return {
        "units": values.shape[1],
        "constant_units": values.shape[1] - non_constant.shape[1],
        "veca": float(veca(values.double())),
        "edm": float(edm_loss(group_means(values.double(), num_groups))) if num_groups > 1 else None,
        "edm_groups": num_groups,
        "separation_median": float(separation.median()),
        "share_apart": float((separation > BIMODAL_THRESHOLD).double().mean()),
    }


def binary_accuracies(finished: CompletedRun, batches: Sequence[Batch], steps: int) -> list[Metrics]:
    """Replace one ReLU at a time with a step function, and measure the accuracy before and after fine-tuning."""
    try:
        calls = probe(finished.model, {**relus(finished.model)}, batches[0][0][:2])
    except UserError as error:
        print_message(f"binary activations are not analyzed: {error}")
        return []
    names = [name for name, layer_calls in calls.items() if len({output.shape[1] for _, output in layer_calls}) == 1]
    if shared_relus := sorted(calls.keys() - names):
        print_message(
            f"cannot binarize the activation {', '.join(shared_relus)}: layers of different widths use the same ReLU"
            " module, so the analysis skips it; give each layer its own nn.ReLU"
        )
    rows = []
    for name in names:
        train_batches = finished.data.batches(rank=0, world_size=1, seed=finished.run.seed)
        calibration_batches = list(islice(train_batches, max(2, min(steps, 2000 // finished.data.batch_size))))
        binary_model, parameters = binarize(finished.model, name, calibration_batches)
        row = {"layer": name, "accuracy_at_once": evaluate(finished.task, binary_model, batches)["accuracy"]}
        if parameters:
            fine_tune(binary_model, parameters, islice(train_batches, steps))
        rows.append(
            row | {"accuracy": evaluate(finished.task, binary_model, batches)["accuracy"], "tuned_steps": steps}
        )
        train_batches.close()
    return rows


def information_plane(
    finished: CompletedRun, directory: RunDirectory, layers: Layers, batches: Sequence[Batch], steps: int
) -> InformationPlane:
    """Estimate each layer's mutual information with input and label at initialization, each checkpoint and the end."""
    x, y = (torch.cat(part) for part in zip(*batches, strict=True))
    model = copy.deepcopy(finished.model)
    copied_layers = {name: model.get_submodule(name) for name in layers}
    plane = InformationPlane(model, copied_layers, x, y, classes=finished.data.classes, steps=steps)
    for step, state in load_weight_history(finished, directory):
        model.load_state_dict(state)
        plane.measure(step)
    model.load_state_dict(finished.model.state_dict())
    plane.measure(finished.steps)
    return plane


def format_results(found: Metrics, folder: Path) -> str:
    accuracy = f"{found['accuracy']:.2%} on {found['samples']} held-out samples"
    sections = [f"{found['run']}: {found['steps']} steps, accuracy {accuracy}"]
    if found["layers"]:
        rows = [["layer", "units", "VECA", "EDM", "separation", "apart"]]
        for name, row in found["layers"].items():
            cells = [number(row["edm"], ".3g"), f"{row['separation_median']:.2f}", f"{row['share_apart']:.0%}"]
            rows.append([name, str(row["units"]), f"{row['veca']:.3g}", *cells])
        legend = (
            "separation: distance between a unit's two modes in standard deviations (median over units); apart: units"
            " with a separation above 2"
        )
        sections.append(f"{table(rows)}\n{legend}")
    if found.get("binary"):
        rows = [["binary in place of", "at once", "tuned"]]
        rows += [[row["layer"], f"{row['accuracy_at_once']:.2%}", f"{row['accuracy']:.2%}"] for row in found["binary"]]
        sections.append(table(rows))
    if found.get("information"):
        rows = [["layer", "step", "I(X;T)", "I(T;Y)"]]
        for row in found["information"]:
            rows.append([row["layer"], str(row["step"]), f"{row['about_input']:.2f}", f"{row['about_label']:.2f}"])
        sections.append(f"{table(rows)}\nnats, lower bounds")
    return "\n\n".join([*sections, f"written to {folder}\n"])
