"""Regularizer setup: custom classes, options stored by earlier runs, padding and error messages."""

import pytest
import torch
from safetensors.torch import load_file
from support.commands import main
from support.stored_runs import copy_of
from torch import nn
from torch.utils.data import TensorDataset, default_collate

from gosgd.configs import dump, load
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.regularizers import Regularizer
from gosgd.regularizers.base import RegularizerConfig
from gosgd.trainers import data as datasets
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import build_initial_model
from gosgd.trainers.solo import SoloTrainer

RUN = """
name: tiny
data: {name: digits, batch_size: 16}
model: {name: mlp, hidden: [8]}
optimizer: {name: sgd}
exchange: {method: none}
train: {steps: 1}
"""


class OwnConfig(RegularizerConfig):
    power: float = 2.0


class Own(Regularizer):
    """A custom regularizer that penalizes the mean of a power of the activations."""

    Options = OwnConfig

    def losses(self, seen, targets):
        return {name: torch.cat(calls).abs().pow(self.options.power).mean() for name, calls in seen.items()}


class Narrow(Own):
    def __init__(self, model):
        super().__init__(model)


def made(folder, written):
    (folder / "run.yaml").write_text(RUN + f"regularizers: [{written}]\n")
    run = load(folder / "run.yaml", [], RunConfig).config
    data = datasets.build(run.data)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))
    (found,) = regularizer_setup.build(run, model, data)
    return model, found


def test_a_custom_regularizer_receives_its_options_and_a_batch(tmp_path):
    model, own = made(tmp_path, f"{{name: '{__name__}:Own', weight: 0.5, power: 3.0}}")
    x = torch.randn(4, 1, 8, 8)
    model(x)
    expected = 0.5 * model[1](x.flatten(1)).abs().pow(3).mean()
    model(x)
    torch.testing.assert_close(own(torch.zeros(4, dtype=torch.long)), expected)


@pytest.mark.parametrize(
    ("written", "said"),
    [
        ("{name: 'torch.nn:Flatten'}", "regularizer 'torch.nn:Flatten' is .*, expected a subclass of .*Regularizer"),
        ("{name: 'math:pi'}", "regularizer 'math:pi' is 3.14"),
        (
            f"{{name: '{__name__}:Narrow', weight: 0.1}}",
            "unexpected keyword argument 'weight'; got .*expected options that match the signature",
        ),
        (f"{{name: '{__name__}:Own', powr: 1.0}}", "powr: got an unknown key, .*did you mean 'power'"),
    ],
)
def test_invalid_regularizer_class_is_rejected(tmp_path, written, said):
    with pytest.raises(ValueError, match=said):
        made(tmp_path, written)


@pytest.mark.parametrize(
    ("at", "seen"),
    [
        ("activation", "8 units, the output of head.hidden1.normalization (BatchNorm1d)"),
        ("layer", "8 units, its own output"),
    ],
)
def test_custom_regularizer_without_options_class_hooks_configured_layer_or_activation(tmp_path, capsys, at, seen):
    (tmp_path / "run.yaml").write_text(RUN + f"regularizers: [{{name: '{__name__}:Narrow', at: {at}}}]")
    assert main(["validate", str(tmp_path / "run.yaml"), "model.normalization=batch"]) == 0
    assert f"regularizes 1 layer:\n  head.hidden1.layer  {seen}\n" in capsys.readouterr().out


@pytest.mark.parametrize("config", ["digits_persyn", "run/config.resolved.yaml"])
def test_legacy_run_keeps_regularizing_layer_outputs_on_resume(tmp_path, monkeypatch, config):
    monkeypatch.chdir(tmp_path)
    copy_of("8466932/regularized")
    shade, vcl = read_run_config(config, [], resume="run").config.regularizers
    assert (shade.at, vcl.at, vcl.share_beta) == ("layer", "layer", False)
    changed = "regularizers=[{name: shade, at: activation}, {name: vcl}, {name: edm}]"
    places = [one.at for one in read_run_config(config, [changed], resume="run").config.regularizers]
    assert places == ["activation", "layer", "activation"]


def test_custom_regularizer_hooks_layer_in_legacy_config_and_activation_in_new_config(tmp_path):
    file, places = tmp_path / "run.yaml", []
    file.write_text(RUN + f"regularizers: [{{name: '{__name__}:Own'}}]")  # as earlier releases stored it
    for _ in range(2):
        run = load(file, [], RunConfig).config
        places.append(regularizer_setup.with_legacy_defaults(run).regularizers[0].at)
        file.write_text(dump(run))
    assert places == ["layer", "activation"]


def padded_sequences(length=6):
    """Return train and test sets of padded (inputs, next tokens) pairs.

    The first token is a prompt without a target.
    """
    pairs = []
    for tokens in (2, 6, 3, 5):
        inputs, targets = torch.zeros(length, dtype=torch.long), torch.full((length,), -100)
        inputs[:tokens], targets[1:tokens] = torch.arange(tokens) + tokens, torch.arange(2, tokens + 1) + tokens
        pairs.append((inputs, targets))
    dataset = TensorDataset(*default_collate(pairs))
    return dataset, dataset


def language_model():
    return nn.Sequential(nn.Embedding(13, 4), nn.Linear(4, 8), nn.GELU(), nn.Linear(8, 13))


def gradients_on_sequences(folder, regularizer, *overrides):
    (folder / "run.yaml").write_text(RUN + f"regularizers: [{{name: '{regularizer}', weight: 1.0}}]")
    parts = [
        f"data={{name: '{__name__}:padded_sequences', batch_size: 4}}",
        f"model={{name: '{__name__}:language_model'}}",
    ]
    run = load(folder / "run.yaml", [*parts, *overrides], RunConfig).config
    data, device = datasets.build(run.data), torch.device("cpu")
    model = build_initial_model(run, data, device)
    batches, regularizers = data.batches(rank=0, world_size=1, seed=0), regularizer_setup.build(run, model, data)
    SoloTrainer(run, model, batches, device, regularizers, task=tasks.build(run.task, data)).step_at(0)
    return [parameter.grad for parameter in model.parameters()]


@pytest.mark.parametrize("overrides", [["data.length=11"], ["data.batch_size=1", "train.grad_accum_steps=4"]])
@pytest.mark.parametrize("regularizer", ["mean_square", f"{__name__}:Own"])
def test_regularizer_gradient_is_independent_of_padding_and_micro_batching(tmp_path, regularizer, overrides):
    expected = gradients_on_sequences(tmp_path, "mean_square")
    torch.testing.assert_close(gradients_on_sequences(tmp_path, regularizer, *overrides), expected)


@pytest.mark.nightly
def test_balanced_sync_with_padded_batches_matches_single_process(tmp_path):
    (tmp_path / "run.yaml").write_text(RUN + "regularizers: [{name: shade, weight: 0.1}]")
    weights = []
    for workers in (1, 2):
        overrides = [
            f"data={{name: '{__name__}:padded_sequences', batch_size: {4 // workers}}}",
            f"model={{name: '{__name__}:language_model'}}",
            f"run={{workers: {workers}, dir: {tmp_path / str(workers)}, tensorboard: false}}",
        ]
        assert (
            main(["train", str(tmp_path / "run.yaml"), "exchange.method=balanced_sync", "train.steps=5", *overrides])
            == 0
        )
        weights.append(load_file(tmp_path / str(workers) / "final" / "model.safetensors"))
    torch.testing.assert_close(*weights)


def test_reve_regularizer_is_rejected_for_language_models(tmp_path):
    with pytest.raises(ValueError, match="for a language model: REVE needs one class for each sample"):
        gradients_on_sequences(tmp_path, "reve")
