"""Models and settings are selected on validation data, so that the reported test score is unbiased."""

import csv
import json
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from support.commands import main
from support.run_files import summary_of

import gosgd
from gosgd.launch.experiments.sweep.combinations import combinations
from gosgd.launch.experiments.sweep.folder import SweepFolder
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.utils.errors import UserError

pytestmark = pytest.mark.usefixtures("noise")
JOB = """\
name: noise
data: {name: table, path: train.csv, test_path: test.csv, batch_size: 4}
model: {name: mlp, hidden: [8]}
optimizer: {name: sgd, lr: 0.5}
exchange: {method: none}
train: {steps: 100}
run: {workers: 1, eval_every: 1, tensorboard: false}
"""
OWN_CODE = """\
import torch
from torch.utils.data import IterableDataset, TensorDataset

class Stream(IterableDataset):
    def __iter__(self):
        return ((torch.ones(2), index % 2) for index in range(40))

def streams():
    return Stream(), Stream()

def without_test_set():
    return {split: TensorDataset(torch.randn(20, 2), torch.arange(20) % 2) for split in ("train", "validation")}

def loop(worker, held_out="test"): ...

def loop_with_fraction(worker, held_out=0.1): ...
"""
MONITOR = "train.monitor={metric: accuracy}"
TEST_ROWS = 30


def write_noise(path, rows, seed):
    """Write a table whose labels have nothing to do with its features, and return both."""
    random = np.random.default_rng(seed)
    features, labels = random.normal(size=(rows, 5)).astype("float32"), random.permutation(rows) % 2
    lines = [",".join(map(str, [*row, label])) for row, label in zip(features, labels, strict=True)]
    Path(path).write_text("\n".join(["a,b,c,d,e,label", *lines]))
    return torch.from_numpy(features), torch.from_numpy(labels)


@pytest.fixture
def noise(job):
    write_noise("train.csv", 200, seed=0)
    Path("noise.yaml").write_text(JOB)
    Path("selecting.py").write_text(OWN_CODE)
    Path("loop.yaml").write_text(
        "name: loop\nloop: {name: 'selecting:loop'}\nexchange: {method: none}\ntrain: {steps: 4}\nrun: {eval_every: 2}"
    )
    return write_noise("test.csv", TEST_ROWS, seed=1)


def accuracy(path, features, labels, best=False):
    run = gosgd.open_run(path)
    return float((run.load_model(best=best)(run.preprocess(features)).argmax(1) == labels).double().mean())


def plan(*overrides, config="noise.yaml"):
    return make_plan(read_run_config(config, [*overrides, "run.dir=run"], resume="auto"), "auto")


@pytest.mark.slow
def test_the_best_model_does_not_depend_on_the_test_labels(job, noise, capsys):
    """With every label flipped, the score is one minus itself. Over random labels, its mean is therefore chance."""
    assert main(["train", "noise.yaml", MONITOR, "run.dir=run"]) == 0
    summary = summary_of(job)
    score = summary["test_metrics"]["accuracy"]
    assert (summary["held_out"], score) == ("validation", pytest.approx(accuracy("run", *noise, best=True)))
    assert f"best model on test data\n  accuracy  {score:.2%}" in capsys.readouterr().out

    header, *rows = Path("test.csv").read_text().splitlines()
    Path("test.csv").write_text("\n".join([header, *(f"{row[:-1]}{1 - int(row[-1])}" for row in rows)]))
    assert main(["train", "noise.yaml", MONITOR, "run.dir=flipped"]) == 0
    assert gosgd.open_run("flipped").summary["test_metrics"]["accuracy"] == pytest.approx(1 - score)

    del summary["test_metrics"]  # as if the job had been preempted before it was tested
    Path("run/final/summary.json").write_text(json.dumps(summary))
    assert main(["train", "noise.yaml", MONITOR, "run.dir=run", "--resume=auto"]) == 0
    assert "test_metrics" in summary_of(job)


@pytest.mark.parametrize(("config", "key"), [("noise.yaml", "data.held_out"), ("loop.yaml", "loop.held_out")])
def test_selection_on_the_test_set_is_a_named_check(config, key):
    section = key.partition(".")[0]
    assert getattr(plan(MONITOR, config=config).run, section).held_out == "validation"
    with pytest.raises(UserError, match=f"set {key}=validation.*selection_on_test_data"):
        plan(MONITOR, f"{key}=test", config=config)
    plan(MONITOR, f"{key}=test", "run.allow=selection_on_test_data", config=config)


def test_a_loop_whose_held_out_is_no_split_keeps_its_default():
    assert plan(MONITOR, "loop.name=selecting:loop_with_fraction", config="loop.yaml").run.loop.options() == {}


@pytest.mark.parametrize("config", ["noise.yaml", "loop.yaml"])
def test_a_stored_run_keeps_its_split(config):
    """A run of an earlier release has the test set in its configuration, or leaves it to its loop."""
    stored = plan("train.monitor=null", config=config)
    stored.prepare_directory()
    stored.directory.release()
    if config == "noise.yaml":
        with pytest.raises(UserError, match="selection_on_test_data"):
            plan(MONITOR)
    path = stored.directory.resolved
    path.write_text(path.read_text().replace("monitor: null", "monitor: {metric: accuracy}"))
    run = plan(MONITOR, config=config).run
    assert run.data.held_out == "test" if run.data else run.loop.options() == {}


def test_data_without_a_validation_split_is_rejected_with_the_fix():
    with pytest.raises(UserError, match=r"no random access; return a dictionary.*set data\.held_out=test"):
        plan(MONITOR, "data={name: 'selecting:streams', classes: 2}")


@pytest.mark.slow
def test_data_without_a_test_set_has_no_test_score(job, capsys):
    data = "data={name: 'selecting:without_test_set'}"
    assert main(["train", "noise.yaml", MONITOR, data, "train.steps=3", "run.dir=run"]) == 0
    assert summary_of(job)["best"] and "test_metrics" not in summary_of(job)
    assert "has no test score: selecting:without_test_set: got the splits" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.nightly
def test_a_sweep_ranks_on_validation_data_and_reports_the_test_scores(noise, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)  # plots take seconds
    assert main(["sweep", "noise.yaml", "optimizer.lr=0.01,0.5", "train.steps=9", "--out", "out"]) == 0
    rows = list(csv.DictReader(Path("out/runs.csv").read_text().splitlines()))
    for row in rows:
        assert row["held_out"] == "validation"
        assert float(row["test_accuracy"]) == pytest.approx(accuracy(f"out/{row['run']}", *noise))
    winner = min(rows, key=lambda row: float(row["loss"]))
    scores = f"({float(winner['loss']):.4f}, consensus model; {float(winner['test_loss']):.4f} on test data)"
    assert f"lowest mean validation loss: lr={winner['optimizer.lr']} {scores}" in capsys.readouterr().out
    assert "held_out" not in Path(f"out/launchable/{winner['run']}.yaml").read_text()


@pytest.mark.parametrize(
    ("config", "words", "split"),
    [
        ("noise.yaml", ["seed=0,1", "optimizer.lr=0.1"], "test"),
        ("noise.yaml", ["optimizer.lr=0.1,0.2", "data.held_out=test"], "test"),
        ("variants.yaml", ["variant=a"], "validation"),
        ("loop.yaml", ["train.steps=4,6"], "validation"),
        ("loop.yaml", [MONITOR], "validation"),
    ],
)
def test_a_sweep_takes_a_validation_split_only_if_there_is_something_to_select(config, words, split):
    Path("variants.yaml").write_text("base: noise.yaml\nvariants: {a: {}, b: {optimizer.lr: 0.1}}")
    for entry in SweepFolder(Path("out")).assign(combinations(config, words, selects=True)):
        assert (entry.loaded.config.data or entry.loaded.config.loop).held_out == split
