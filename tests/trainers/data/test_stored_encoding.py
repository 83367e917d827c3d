"""Classes, categories and normalization are fitted once and stored, and later jobs and all hosts reuse them."""

import shutil
import sys
from pathlib import Path

import pandas as pd
import pytest
import torch
from PIL import Image
from torch.utils.data import ConcatDataset, DataLoader, RandomSampler, Subset, TensorDataset

import gosgd
from gosgd.gossip.runtime.job import Job
from gosgd.launch.cli.main import main
from gosgd.launch.jobs.config_on_join import plan_with_host_settings
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.rendezvous.open_job import _make_job_description
from gosgd.trainers.data import build
from gosgd.trainers.data.base import CustomData
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.runner import Runner

JOB = """
name: job
data: {name: table, path: rows.csv, batch_size: 4}
model: {name: mlp, hidden: []}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: gosgd}
train: {steps: 40}
run: {dir: run, tensorboard: false}
"""
ROWS = pd.DataFrame({"age": range(0, 60, 2), "city": ["Lyon", "Nice", "Paris"] * 10, "kind": [*"abc"] * 10})


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.yaml").write_text(JOB)
    ROWS.to_csv("rows.csv", index=False)


def train(*overrides):
    plan = make_plan(read_run_config("job.yaml", overrides), "auto")
    plan.prepare_directory()
    try:
        Runner(plan.run, plan.directory, Job.from_environment(), resume=True).work()
    finally:
        plan.directory.release()
    return gosgd.open_run("run")


@pytest.mark.parametrize("lost", ["final/model.safetensors", "encoding.json"], ids=["killed", "release 0.6"])
@pytest.mark.slow
def test_resume_with_new_rows_and_reordered_columns_keeps_feature_encoding(lost, capsys):
    before = train().preprocess(ROWS)
    Path("run", lost).unlink()
    ROWS[ROWS.city != "Lyon"].iloc[5:, ::-1].to_csv("rows.csv", index=False)
    run = train("train.steps=41")
    assert torch.equal(run.preprocess(ROWS), before)
    assert (run.class_names, run.summary["accuracy"]) == (["a", "b", "c"], 1)
    assert run.evaluate().items() <= run.summary.items()
    assert "12 samples instead of 24" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("rows", "overrides", "says"),
    [
        (ROWS.replace("Lyon", "Toulouse"), [], "column 'city': got the category 'Toulouse'"),
        (ROWS.replace("a", "z"), [], "got the class 'z'"),
        (ROWS.rename(columns={"age": "income"}), [], "the column 'age', which is missing"),
        (ROWS.assign(income=1), [], "got the new column 'income'"),
        (ROWS, ["data.target=city"], "got the target 'city', expected 'kind'"),
        (ROWS, ["data.normalize=false"], "got data.normalize False"),
        (ROWS, ["task={name: regression}"], "got regression"),
    ],
)
@pytest.mark.slow
def test_resume_with_incompatible_data_reports_mismatch(rows, overrides, says, capsys):
    train("train.steps=1")
    rows.to_csv("rows.csv", index=False)
    assert main(["train", "job.yaml", *overrides, "--resume", "auto", "--dry-run"]) == 2
    assert says in capsys.readouterr().err


@pytest.mark.parametrize("classes", ["abc", "abx"])
def test_warm_start_keeps_the_indices_of_categories(classes):
    before = train("train.steps=1").preprocessing
    ROWS.replace("Lyon", "Toulouse").replace("c", classes[2]).to_csv("rows.csv", index=False)
    plan = make_plan(read_run_config("job.yaml", ["train.init_from=run", "run.dir=new"]), "never")
    encoding = Encoding.from_json(plan.encoding)
    assert encoding.class_names == tuple(classes)
    assert (encoding.preprocessing.feature_names, encoding.preprocessing.mean) == (before.feature_names, before.mean)


def test_warm_start_stops_if_classes_would_get_the_weights_of_others(capsys):
    train("train.steps=1")
    ROWS.replace("a", "z").to_csv("rows.csv", index=False)
    command = ["train", "job.yaml", "train.init_from=run", "run.dir=new"]
    assert main([*command, "--dry-run"]) == 2
    assert "got the class 'b' at index 0, expected 1" in capsys.readouterr().err
    assert main([*command, "run.allow=[renumbered_encoding]", "--dry-run"]) == 0
    assert "got the classes b, c, z, expected a, b, c" in capsys.readouterr().err


def test_joining_host_receives_feature_encoding_of_job():
    first = make_plan(read_run_config("job.yaml", []), "never")
    ROWS.assign(age=ROWS.age + 5).replace("Lyon", "Nice").to_csv("other.csv", index=False)
    joined = plan_with_host_settings(_make_job_description(first, "train"), ["data.path=other.csv"], 1, None)
    assert joined.encoding == first.encoding


def test_image_folder_resume_keeps_class_indices_and_normalization():
    for colour in ("blue", "lime", "red"):
        Path("images", colour).mkdir(parents=True)
        for number in range(5):
            Image.new("RGB", (2, 2), colour).save(f"images/{colour}/{number}.png")
    images = "data={name: image_folder, root: images, size: 2, batch_size: 4}"
    before = train(images).preprocessing
    shutil.rmtree("images/blue")
    run = train(images, "train.steps=41")
    assert (run.preprocessing, run.summary["accuracy"]) == (before, 1)
    Path("images/lime").rename("images/white")
    with pytest.raises(ValueError, match="class 'white' is not among the training classes"):
        train(images, "train.steps=42")


def named(classes):
    """Return a dataset that numbers only its own classes, like ImageFolder.

    Each input is its class's index in "abcd".
    """
    dataset = TensorDataset(torch.tensor([["abcd".index(name)] for name in classes]), torch.arange(len(classes)))
    dataset.classes = list(classes)
    return dataset


@pytest.fixture
def custom(monkeypatch):
    def read_pair(*pair, **options):
        monkeypatch.setattr(sys.modules[__name__], "PAIR", pair, raising=False)
        return build(CustomData(name=f"{__name__}:PAIR", classes=3), **options)

    return read_pair


def test_custom_data_sets_are_matched_by_class_name(custom):
    first = custom(Subset(named("abc"), [0, 1, 2]), DataLoader(named("bc")))
    resumed = custom(named("ca"), named("cba"), encoding=first.encoding())
    for data in (first, resumed):
        assert data.class_names == ["a", "b", "c"]
        assert all(torch.equal(x[:, 0], y) for x, y in [*data.train_eval_batches(), *data.test_batches()])
    assert resumed.train_labels().tolist() == [2, 0]


def test_classes_that_cannot_be_matched_are_rejected(custom):
    with pytest.raises(ValueError, match="the test set: got the class 'd'"):
        custom(named("abc"), named("abd"))
    with pytest.raises(ValueError, match=r"got a ConcatDataset whose parts have the classes \[a, b, c\] and \[b, c\]"):
        custom(ConcatDataset([named("abc"), named("bc")]), named("abc"))
    with pytest.raises(ValueError, match="the test set: got the classes b, c"):
        custom(DataLoader(named("abc"), sampler=RandomSampler(range(3), True)), named("bc"))
