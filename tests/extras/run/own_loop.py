"""Runs balanced/train.py under `gosgd run` with the default method, and reads the files that it writes."""

import json

import pytest
import torch

SCRIPT = "../balanced/train"
THREE_TO_ONE = ["--exchange", "split=[3,1]"]
OF_GOSGD_ALONE = (
    "slow",
    "die",
    "late",
    "in",
    "stop",
    "freeze",
    "wait",
    "stuck",
    "memory",
    "processes",
    "fail",
    "fill",
    "graph",
)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def train(run, traits, options=(), code=0, **variables):
    run.under_gosgd(SCRIPT, traits.split(), code, options, method=None, **variables)


def result(run, name="result-0.pt"):
    return torch.load(run.work / name)


def evaluations(run):
    return json.loads((run.work / "evaluations-0.json").read_text())


def sizes(run, rank):
    return [note["size"] for note in run.notes("forward", rank)]


def check_same_files(run, ddp, tolerance=1e-9):
    with run.output_on_failure():
        assert {path.name for path in run.work.glob("*.pt")} == {path.name for path in ddp.work.glob("*.pt")}
        for path in ddp.work.glob("*.pt"):
            torch.testing.assert_close(result(run, path.name), result(ddp, path.name), rtol=tolerance, atol=tolerance)


def distance(one, other):
    return max(float((one["model"][name] - value).abs().max()) for name, value in other["model"].items())
