"""A likely mistake with schedules or batches logs a warning that suggests a fix, and a correct loop logs none."""

from pathlib import Path

import pytest
from support.loop_jobs import SIMULATED, train_script

pytestmark = pytest.mark.slow
PERSYN, GOSGD = ["exchange={method: persyn, tau: 2}", "run.eval_every=4"], ["exchange.method=gosgd", SIMULATED]
ALONE, REPLICATED = ["run.workers=1"], ["train.replicate=2"]
CASES = {
    "evaluate_in_state": ("scheduled", PERSYN, "learning rates differ at step"),
    "main_in_state": ("scheduled", GOSGD, "learning rates differ at step"),
    "per_epoch": ("scheduled", ALONE, "as epoch_schedulers="),
    "cosine_per_epoch": ("scheduled", ALONE, "as epoch_schedulers="),
    "restarts": ("scheduled", [*GOSGD, "train.steps=300"], None),
    "divided": ("own_data", REPLICATED, None),
    "global_rng": ("own_data", [], None),
}


@pytest.mark.parametrize("kind", CASES)
def test_a_loop_gets_a_warning_if_and_only_if_it_needs_one(kind, capfd):
    function, settings, warning = CASES[kind]
    train_script(function, *settings, kind=kind)
    error = capfd.readouterr().err
    assert (error.count("warning"), (warning or "") in error) == (warning is not None, True), error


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


@pytest.mark.parametrize(
    ("kind", "warning"),
    [
        ("undivided", "own DataLoader is not restored"),
        ("early_batch", "drawn before worker.steps()"),
        ("global_rng", ""),
    ],
)
def test_a_resume_says_if_it_cannot_restore_the_position_in_the_data(kind, warning, capfd):
    for count in 0, bool(warning):
        train_script("own_data", *ALONE, "--resume", "auto", kind=kind, stop_at=5)
        error = capfd.readouterr().err
        assert error.count("warning") == count, error
    assert warning in error


def test_a_loop_configures_logging_without_hiding_our_warnings(capfd):
    train_script("with_logging", *ALONE)
    assert Path("run/log.txt").read_text() == "ready\n"
    assert "as epoch_schedulers=" in capfd.readouterr().err
