"""`gosgd analyze`: output and invalid input."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from support.commands import main
from torch import nn

from gosgd.configs import dump, load
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.inspection.layer_analysis import binary_accuracies
from gosgd.trainers import data as datasets
from gosgd.trainers.checkpoints.file_format import CheckpointMetadata, to_tensor_file
from gosgd.trainers.config import RunConfig
from gosgd.trainers.evaluation.completed_run import load_completed_run, load_weight_history
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import build_initial_model
from gosgd.trainers.run_files.run_directory import RunDirectory

CONFIG = """\
name: small
data: {name: digits, batch_size: 32}
model: {name: mlp, hidden: [16, 8]}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: none}
regularizers: [{name: vcl}]
train: {steps: 60}
"""


@pytest.fixture
def finished(tmp_path):
    """Create a finished run with a corrupt checkpoint, and a valid one at local step 90 and global step 30."""
    directory = RunDirectory(tmp_path / "run")
    directory.final.mkdir(parents=True)
    (tmp_path / "job.yaml").write_text(CONFIG)
    run = load(tmp_path / "job.yaml", [], RunConfig).config
    directory.resolved.write_text(dump(run))
    data = datasets.build(run.data)
    model = build_initial_model(run, data, torch.device("cpu"))
    flat = FlatParameters(regularizer_setup.exchanged_modules(run, model, regularizer_setup.build(run, model, data)))
    folder = directory.checkpoints / "worker-0"
    about = CheckpointMetadata(90, 0, 1, 0, 0, "gosgd", "sgd", flat.fingerprint, flat.dimension, {})
    to_tensor_file(about, {"vector": flat.vector, "exchange": {"job_step": 30}}).write(
        folder / "step-000000090.safetensors"
    )
    (folder / "step-000000040.safetensors").write_bytes(b"rubbish")
    with torch.no_grad():
        model.head.hidden1.layer.weight += 0.1
    save_file({name: t.clone() for name, t in model.state_dict().items()}, directory.final / "model.safetensors")
    directory.summary.write_text(json.dumps({"steps": 60}))
    return directory.path


def refused(capsys, *arguments):
    assert main(["analyze", *map(str, arguments)]) == 2
    out, err = capsys.readouterr()
    assert out == "" and 1 <= len(err.splitlines()) <= 2 and "Traceback" not in err
    return err


def test_analyze_prints_table_and_writes_metrics_and_plots(finished, capsys, monkeypatch):
    monkeypatch.setitem(pytest.importorskip("matplotlib").rcParams, "savefig.format", "pdf")  # as in a matplotlibrc
    assert main(["analyze", str(finished), "--samples", "100", "--steps", "5"]) == 0
    said = capsys.readouterr().out
    found = json.loads((finished / "analysis" / "analysis.json").read_text())
    assert list(found["layers"]) == ["head.hidden1.layer", "head.hidden2.layer", "Z"]
    assert found["samples"] == 100 and found["steps"] == 60 and 0 <= found["accuracy"] <= 1
    assert [row["layer"] for row in found["binary"]] == ["head.hidden1.activation", "head.hidden2.activation"]
    assert {point["step"] for point in found["information"]} == {0, 30, 60}
    assert all(name in said for name in ("VECA", "head.hidden2.layer", "binary in place of", "I(T;Y)"))
    for name in ("modes.png", "information.png"):
        assert (finished / "analysis" / name).read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_analyze_samples_all_classes_from_class_sorted_dataset(tmp_path, capsys):
    """The samples are sorted by class, as in an image folder."""
    y = np.repeat([0, 1], 50)
    np.savez(tmp_path / "sorted.npz", x=np.eye(2)[y], y=y)
    data = f"table, path: '{tmp_path}/sorted.npz', test_path: '{tmp_path}/sorted.npz'"
    (tmp_path / "job.yaml").write_text(CONFIG.replace("digits", data))
    directory = RunDirectory(tmp_path / "run")
    directory.final.mkdir(parents=True)
    run = load(tmp_path / "job.yaml", [], RunConfig).config
    directory.resolved.write_text(dump(run))
    model = build_initial_model(run, datasets.build(run.data), torch.device("cpu"))
    with torch.no_grad():
        model.head.classifier.bias[0] = 100  # makes the model always predict class 0
    save_file(model.state_dict(), directory.final / "model.safetensors")
    assert main(["analyze", str(directory.path), "--only", "scores", "--samples", "40", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["accuracy"] == 0.5


def test_analyses_and_layers_are_selectable_and_results_reproducible(finished, capsys):
    for _ in range(2):
        assert main(["analyze", str(finished), "--only", "scores", "--layers", "*hidden2*", "--json"]) == 0
    out = capsys.readouterr().out
    found = json.loads(out[: out.index("\n}\n") + 3])
    assert list(found["layers"]) == ["head.hidden2.layer", "Z"] and "binary" not in found
    assert sorted(path.name for path in (finished / "analysis").iterdir()) == ["analysis.json"]


@pytest.mark.slow
def test_analyze_does_not_write_through_symlinks(finished, tmp_path, capsys):
    (tmp_path / "mine").write_text("mine")
    (finished / "analysis").mkdir()
    (finished / "analysis" / "modes.png").symlink_to(tmp_path / "mine")
    said = refused(capsys, finished, "--only", "modes", "--samples", "100")
    assert "modes.png, which cannot be used (Too many levels of symbolic links)" in said
    assert (tmp_path / "mine").read_text() == "mine"


class SharedRelu(nn.Module):
    """A model that reuses one ReLU module after several layers, and defines `get_extra_state`."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.head = nn.Linear(64, 8), nn.Linear(8, 4), nn.Linear(4, 10)
        self.relu, self.own = nn.ReLU(), nn.ReLU()

    def forward(self, x):
        return self.own(self.head(self.relu(self.second(self.relu(self.first(x.flatten(1)))))))

    def get_extra_state(self):
        return {"names": {"a"}}

    def set_extra_state(self, state):
        assert state == {"names": {"a"}}


def test_binarization_skips_relu_shared_by_layers_of_different_widths(finished, capsys):
    completed = load_completed_run(RunDirectory(finished))
    completed.model = SharedRelu()
    rows = binary_accuracies(completed, [next(iter(completed.data.test_batches()))], 1)
    assert [row["layer"] for row in rows] == ["own"]
    assert "cannot binarize the activation relu: layers of different widths" in capsys.readouterr().err


def test_initial_weights_load_into_model_with_extra_state(finished, tmp_path):
    completed = load_completed_run(RunDirectory(finished))
    path = tmp_path / "extra.yaml"
    path.write_text(CONFIG.replace("mlp, hidden: [16, 8]", f"'{__name__}:SharedRelu'").replace("{name: vcl}", ""))
    completed.run = load(path, [], RunConfig).config
    ((step, state),) = load_weight_history(completed, RunDirectory(tmp_path))
    SharedRelu().load_state_dict(state)
    assert step == 0


@pytest.mark.slow
def test_invalid_arguments_print_short_error(finished, capsys, tmp_path):
    assert "expected a run directory" in refused(capsys, tmp_path / "nowhere")
    assert "--only: got 'vecca', expected some of scores,modes,binary,information" in refused(
        capsys, finished, "--only", "vecca"
    )
    assert "matches no layer; expected one that matches any of: head.hidden1.layer" in refused(
        capsys, finished, "--layers", "features.*"
    )
    assert "--samples: got 1, expected 4 or more" in refused(capsys, finished, "--samples", "1")
    (finished / "final" / "model.safetensors").write_bytes(b"rubbish")
    assert "does not hold the weights" in refused(capsys, finished)
    (finished / "final" / "model.safetensors").unlink()
    assert "expected a finished run" in refused(capsys, finished)
    assert not Path(finished / "analysis").exists()
