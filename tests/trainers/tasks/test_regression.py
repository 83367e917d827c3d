"""Regression is independent of the target scale, and numeric targets never silently become class indices."""

import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.datasets import load_diabetes
from sklearn.impute import SimpleImputer
from sklearn.linear_model import Ridge
from sklearn.model_selection import train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from support import commands
from support.single_worker import train

import gosgd
from gosgd.launch.cli.main import main

TABLE = ["data={name: table, path: rows.csv, test_path: rows.csv}", "model={name: mlp, hidden: []}"]
REGRESSION = "task={name: regression}"
X = np.arange(60) % 30
OWN = """
import torch
from torch.nn import functional
from torch.utils.data import DataLoader, RandomSampler, TensorDataset
from gosgd.trainers.tasks import Task

class Squares(Task):
    def forward(self, model, batch):
        return 2 * model(batch[0]).squeeze(-1)

    def loss(self, outputs, batch):
        return functional.mse_loss(outputs, batch[1])

class Entropy(Task):
    def loss(self, outputs, batch):
        return functional.cross_entropy(outputs, batch[1])

def net():
    return torch.nn.Linear(1, 1)

def data(kind):
    x = torch.randn(64, 1)
    y = torch.cat([5000 * x, 7 - x], 1) if kind == "two" else (5000 * x[:, 0]).round().long()
    samples = TensorDataset(x, y)
    return DataLoader(samples, 16, sampler=RandomSampler(samples, True)) if kind == "sampler" else samples, samples
"""
SQUARES = ["task={name: 'own_regression:Squares'}", "model={name: 'own_regression:net'}"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("own_regression.py").write_text(OWN)
    yield
    sys.modules.pop("own_regression", None)


def write(y):
    pd.DataFrame({"x": X, "y": y}).to_csv("rows.csv", index=False)
    return y


def predictions(file="rows.csv"):
    assert main(["predict", "run", file, "--out", "out.csv"]) == 0
    return pd.read_csv("out.csv").prediction.to_numpy()


@pytest.mark.parametrize(("offset", "scale"), [(0, 1e-9), (200_000, 12_000), (10**12, 1)])
def test_mae_and_rmse_are_in_target_units_at_any_scale(offset, scale):
    y = write(offset + scale * (X + np.arange(60) // 30))
    run = train("digits", *TABLE, REGRESSION, "train.steps=40", "data.eval_batch_size=7")
    errors = (predictions() - y) / scale
    assert run.summary["mae"] / scale == pytest.approx(np.abs(errors).mean(), rel=1e-3)
    assert run.summary["rmse"] / scale == pytest.approx(np.sqrt(np.square(errors).mean()), rel=1e-3)
    assert np.abs(errors).mean() == pytest.approx(0.5, abs=0.01)
    assert run.evaluate().items() <= run.summary.items()
    assert abs(run.load_model()(run.preprocess({"x": 3})).item() - y[3]) < scale


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("method", ["fully_sync", "gosgd", "balanced_sync"])
def test_diabetes_with_missing_cells_is_as_accurate_as_ridge_regression(method):
    x, y = load_diabetes(return_X_y=True, as_frame=True, scaled=False)
    x = x.mask(np.random.default_rng(0).random(x.shape) < 0.05)
    x_train, x_test, y_train, y_test = train_test_split(x, y, random_state=0)
    x_train.assign(y=y_train).to_csv("train.csv", index=False)
    x_test.assign(y=y_test).to_csv("test.csv", index=False)
    Path("job.yaml").write_text(
        "{name: diabetes, data: {name: table, path: train.csv, test_path: test.csv}, task: {name: regression},"
        " model: {name: mlp, hidden: [32]}, optimizer: {name: adam}, train: {steps: 300},"
        f" exchange: {{method: {method}}}, run: {{workers: 2, dir: run, tensorboard: false}}}}"
    )
    assert commands.main(["train", "job.yaml"]) == 0
    mae = np.abs(predictions("test.csv") - y_test).mean()
    ridge = make_pipeline(SimpleImputer(), StandardScaler(), Ridge()).fit(x_train, y_train)
    of_ridge, of_mean = (np.abs(guess - y_test).mean() for guess in (ridge.predict(x_test), y_train.mean()))
    assert mae == pytest.approx(gosgd.open_run("run").summary["mae"])
    assert mae < 1.1 * of_ridge < of_mean


@pytest.mark.parametrize("kind", ["integers", "two", "sampler"])
def test_custom_data_supports_integer_and_multi_output_targets(kind):
    run = train("digits", f"data={{name: 'own_regression:data', kind: {kind}}}", TABLE[1], REGRESSION, "train.steps=90")
    assert run.load_model()(torch.ones(1, 1))[0].tolist() == pytest.approx([5000, 6][: 1 + (kind == "two")], rel=0.01)
    assert run.evaluate().items() <= run.summary.items()


@pytest.mark.parametrize(("y", "overrides"), [(X + 0.5, []), (1000 * X, ["data.target_type=numbers"])])
def test_custom_task_receives_raw_target_values(y, overrides):
    write(y)
    run = train("digits", *TABLE, *SQUARES, *overrides)
    assert run.summary["loss"] == run.evaluate()["loss"] == pytest.approx(np.square(predictions() - y).mean(), rel=1e-3)


@pytest.mark.parametrize(
    ("y", "overrides", "code", "says"),
    [
        (1000 * X, SQUARES, 2, "set data.target_type=numbers"),
        (1 + X % 3, ["task={name: 'own_regression:Entropy'}"], 0, "class indices 0 to 2 in place of the targets 1, 2"),
        (1000 * X, [], 0, "set task.name=regression"),
        (X + 0.5, [], 2, "set task.name=regression"),
        ([*X[1:], None], [REGRESSION], 2, "rows.csv:61: column 'y': got '', expected a finite number"),
        ([*X[1:], X.sum()], [REGRESSION], 2, "if this row is a total"),
        (range(60), [REGRESSION], 2, "the last column, 'y', counts the rows"),
        (X, [REGRESSION, "data={name: digits}"], 2, "expected numeric targets"),
        (X, [REGRESSION, "data.balanced=true"], 2, "needs classes, but the target is numeric"),
        (X, [REGRESSION, "data.partition={name: dirichlet, alpha: 1}"], 2, "class"),
    ],
)
def test_suspicious_target_column_is_reported(y, overrides, code, says, capsys):
    write(y)
    assert main(["train", "digits", *TABLE, *overrides, "--dry-run"]) == code
    assert says in capsys.readouterr().err
