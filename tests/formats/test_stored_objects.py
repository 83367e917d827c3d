"""A run of `gosgd.train` opens and resumes although its pickled objects name classes by modules that have moved."""

import pkgutil
import sys

import pytest
import torch
from safetensors.torch import load_file
from support.commands import main
from support.stored_runs import copy_of, json_of

import gosgd
from gosgd.configs import stored_objects
from gosgd.utils.errors import UserError

NET = """
import torch

class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 10))
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    if sys.version_info[:2] != (3, 14):
        pytest.skip("a pickle loads only in its version of Python")
    monkeypatch.chdir(tmp_path)
    return copy_of("objects_314/pickled")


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
def test_a_run_of_another_python_resumes_and_opens_with_the_class_from_a_module(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    run = copy_of("objects/pickled")
    (tmp_path / "net.py").write_text(NET)
    model = gosgd.open_run(run).load_model(model=torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10)))
    assert torch.equal(model[1].bias, load_file(run / "final/model.safetensors")["1.bias"])

    resume = ["train", str(run / "config.resolved.yaml"), "train.steps=20", "--resume", str(run)]
    assert main(resume) == 2
    assert "model.name=my_module:Net" in capsys.readouterr().err
    assert main([*resume[:3], "model.name=net:Net", *resume[3:]]) == 0
    summary = json_of(run / "final/summary.json")
    assert (summary["steps"], summary["job"]) == (20, 1)


@pytest.mark.slow
def test_every_moved_name_exists():
    for path in stored_objects._MOVED.values():
        assert callable(pkgutil.resolve_name(f"gosgd.{path}"))
