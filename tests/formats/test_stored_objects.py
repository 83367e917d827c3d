"""A run of `gosgd.train` opens and resumes although its pickled objects name classes by modules that have moved."""

import pkgutil
import sys

import pytest
import torch
from support.commands import main
from support.stored_runs import copy_of, json_of

import gosgd
from gosgd.configs import stored_objects
from gosgd.utils.errors import UserError

pytestmark = pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="a pickle loads only in its version of Python")


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return copy_of("objects/pickled")


def test_the_model_opens_with_the_classes_of_today(run):
    (pickle,) = run.glob("objects/*.pickle")
    assert b"gosgd.gossip.health.recovery" in pickle.read_bytes()
    model = gosgd.open_run(run).load_model()
    assert model.names == (gosgd.DivergedError, gosgd.Job, UserError)
    assert model(torch.zeros(2, 1, 8, 8)).shape == (2, 10)


@pytest.mark.slow
def test_the_run_resumes(run):
    loss = json_of(run / "final/summary.json")["loss"]
    assert main(["train", str(run / "config.resolved.yaml"), "train.steps=20", "--resume", str(run)]) == 0
    summary = json_of(run / "final/summary.json")
    assert (summary["steps"], summary["job"], summary["loss"] < loss) == (20, 1, True)


@pytest.mark.slow
def test_every_moved_name_exists():
    for path in stored_objects._MOVED.values():
        assert callable(pkgutil.resolve_name(f"gosgd.{path}"))
