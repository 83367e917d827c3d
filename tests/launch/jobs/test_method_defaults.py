"""Every method learns with only its name given, and a stored run keeps the options that it began with."""

import json

import pytest
from support.stored_runs import copy_of

from gosgd.gossip.methods import METHODS
from gosgd.launch.cli.main import main
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan

pytestmark = pytest.mark.slow
JOB = """\
name: job
data: {name: digits}
model: {name: mlp, hidden: [64, 64]}
optimizer: {name: sgd}
exchange: {method: none}
train: {steps: 200}
run: {workers: 4, dir: run, tensorboard: false}
simulate: {step_time: 1s, jitter: 0.1}
"""


@pytest.fixture(autouse=True)
def job_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.yaml").write_text(JOB)


def resumed_exchange(config, *overrides):
    return make_plan(read_run_config(config, overrides, None), "run").run.exchange


@pytest.mark.parametrize("method", METHODS.names())
@pytest.mark.in_ci("downpour", "persyn", "matrix")
def test_a_method_learns_the_digits_with_only_its_name(method, tmp_path):
    """One worker reaches 93%, and four Downpour workers whose updates are summed reach 60%."""
    assert main(["train", "job.yaml", f"exchange={{method: {method}}}"]) == 0
    assert json.loads((tmp_path / "run/final/summary.json").read_text())["accuracy"] > 0.9


@pytest.mark.parametrize(("overrides", "server_lr"), [([], 1), (["exchange.server_lr=auto"], "auto")])
def test_a_downpour_run_from_before_server_lr_continues_to_sum(overrides, server_lr):
    copy_of("3d812c8/downpour")
    assert resumed_exchange("digits_downpour", *overrides).server_lr == server_lr


@pytest.mark.parametrize(
    ("config", "option", "tau", "rho"), [("job.yaml", "tau=3", 3, None), ("digits", "rho=0.5", None, 0.5)]
)
def test_the_default_period_does_not_replace_the_stored_setting_of_persyn(config, option, tau, rho):
    small = ["run.dir=run", "run.workers=1", "train.steps=2"]
    assert main(["train", config, "exchange={method: persyn}", f"exchange.{option}", *small]) == 0
    exchange = resumed_exchange(config, "exchange.method=persyn")
    assert (exchange.tau, exchange.rho) == (tau, rho)
