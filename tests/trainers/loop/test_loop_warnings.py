"""A likely mistake with schedules or batches stops the job with its fix, and a correct loop logs no warning."""

from pathlib import Path

import pytest
from support.commands import main
from support.loop_jobs import SIMULATED, train_script

pytestmark = pytest.mark.slow
PERSYN, GOSGD = ["exchange={method: persyn, tau: 2}", "run.eval_every=4"], ["exchange.method=gosgd", SIMULATED]
ALONE, REPLICATED = ["run.workers=1"], ["train.replicate=2"]
CASES = {
    "evaluate_in_state": ("scheduled", PERSYN, "different_learning_rates"),
    "main_in_state": ("scheduled", GOSGD, "different_learning_rates"),
    "delegating_own": ("scheduled", ["exchange.method=gosgd", "simulate.step_time=[1, 3]"], "different_learning_rates"),
    "per_epoch": ("scheduled", [*ALONE, "train.steps=40"], "collapsed_learning_rate"),
    "cosine_per_epoch": ("scheduled", [*ALONE, "train={epochs: 3}"], "collapsed_learning_rate"),
    "inverse_time": ("scheduled", [*ALONE, "train.steps=1500"], None),
    "restarts": ("scheduled", [*GOSGD, "train.steps=300"], None),
    "divided": ("own_data", REPLICATED, None),
    "global_rng": ("own_data", [], None),
}


@pytest.mark.in_ci("*_in_state", "*per_epoch", "restarts", "divided", "global_rng")
@pytest.mark.parametrize("kind", CASES)
def test_a_loop_is_stopped_if_and_only_if_its_learning_rates_are_wrong(kind, capfd):
    function, settings, check = CASES[kind]
    train_script(function, *settings, kind=kind, code=2 if check else 0)
    error = capfd.readouterr().err
    assert "warning" not in error
    assert check is None or f"add {check} to run.allow" in error


def test_a_resume_does_not_hide_a_collapsed_schedule():
    records = train_script("scheduled", *ALONE, "train.steps=40", kind="per_epoch", code=2)
    assert train_script("scheduled", *ALONE, "train.steps=40", "--resume", "auto", kind="per_epoch", code=2) == records


def test_a_stopped_job_continues_with_the_right_rates_once_its_scheduler_is_attached():
    # The stop reaches the other worker in real time, so the job must be long enough not to end before that.
    settings = "exchange.method=gosgd", "simulate.step_time=[1, 3]", "train.steps=1000", "--resume", "auto"
    stopped = train_script("scheduled", *settings, kind="delegating_own", code=2)
    for before, lines in zip(stopped, train_script("scheduled", *settings, kind="delegating"), strict=True):
        assert len(lines) > len(before)
        assert all(
            line["lr"] == 0.1 / 2 ** ((line["step"] >= 5) + (line["step"] >= 9)) for line in lines[len(before) :]
        )


@pytest.mark.parametrize(
    ("kind", "settings", "message"),
    [
        ("late_world_size", REPLICATED, "got no per_process"),
        ("fixed_loader", REPLICATED, "got no per_process"),
        ("stream_by_rank", [], "pass shard=False to worker.batches"),
        ("same_loader", [], "got identical gradients from the workers"),
    ],
)
def test_a_loop_that_would_train_on_the_wrong_samples_is_stopped(kind, settings, message, capfd):
    train_script("own_data", *settings, code=2, kind=kind)
    assert message in capfd.readouterr().err


def test_a_loop_configures_logging_without_hiding_our_warnings(capfd):
    train_script("with_logging", *ALONE)
    assert Path("run/log.txt").read_text() == "ready\n"
    assert "a warning of ours" in capfd.readouterr().err


@pytest.mark.in_ci("frozen")
@pytest.mark.parametrize("kind", ["frozen", "buffer"])
def test_a_tensor_that_drifts_apart_between_the_workers_stops_the_job(kind, capfd):
    loop = f"loop={{name: 'support.cyclic_loops:with_unexchanged_average', kind: {kind}}}"
    assert main(["train", "loop.yaml", "run.dir=run", loop, *PERSYN[:1], "train.steps=40"]) == 2
    assert "'average' changes during training, but is not exchanged" in capfd.readouterr().err
