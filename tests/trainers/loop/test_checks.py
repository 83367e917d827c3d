"""A named check stops a job with exit code 2 and loses no step, unless `run.allow` lists it."""

from pathlib import Path

import pytest
import torch
from support.commands import main
from support.loop_jobs import SIMULATED, column, summary

import gosgd
from gosgd.utils.checks import FailedCheckError

LOOP = """
import torch

def main(worker, at):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model = worker.attach(model, optimizer)
    checks = worker._context.job.checks
    if at is None:
        checks.fail("public_address", "got a problem before training")
    for step in worker.steps():
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == at and worker.global_rank == 0:
            checks.fail("public_address", "got a problem in training")
"""


def train(at, *settings):
    Path("checked.py").write_text(LOOP)
    return main(["train", "loop.yaml", "run.dir=run", f"loop={{name: 'checked:main', at: {at}}}", *settings])


@pytest.mark.slow
def test_a_check_before_training_leaves_nothing_behind(capfd):
    assert train("null") == 2
    assert "got a problem before training\nIf you mean it, add public_address to run.allow" in capfd.readouterr().err
    assert not Path("run").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [[], ["exchange.method=gosgd", "train.stop=each", SIMULATED], ["run.workers=1", "train.replicate=2"]],
    ids=["fully_sync", "gosgd", "replicate"],
)
@pytest.mark.in_ci("fully_sync", "gosgd")
def test_a_check_during_training_stops_after_a_checkpoint_and_can_be_allowed_on_resume(settings, capfd):
    assert train(5, "train.steps=300", *settings) == 2
    error = capfd.readouterr().err
    assert "got a problem in training" in error
    assert "Traceback" not in error
    last_step = column("run/workers/0/metrics.jsonl", "step")[-1]
    assert 5 < last_step < 300
    assert any(Path("run/checkpoints/worker-0").glob(f"step-*{last_step}.safetensors"))

    assert train(200, "train.steps=300", *settings, "run.allow=public_address", "--resume", "auto") == 0
    assert (summary("run")["interrupted"], summary("run")["allowed"]) == (False, ["public_address"])
    assert main(["report", "run"]) == 0
    assert "run.allow turned off the check public_address" in Path("run/report.html").read_text()


def test_an_unknown_check_is_rejected(capfd):
    assert train(5, "run.allow=[public_adress]") == 2
    assert "did you mean 'public_address'?" in capfd.readouterr().err


@pytest.mark.parametrize("method", ["gosgd", "easgd", "matrix"])
def test_a_script_gets_an_error_unless_it_allows_the_check(method):
    options = {"easgd": {"tau": 2}, "matrix": {"schedule": "ring"}}.get(method, {})
    with gosgd.build(method, torch.nn.Linear(2, 1), **options) as exchange, pytest.raises(FailedCheckError):
        exchange.job.checks.fail("public_address", "got a problem")
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with gosgd.attach(model, optimizer, method=method, allow=["public_address"], **options) as exchange:
        exchange.job.checks.fail("public_address", "got a problem")
