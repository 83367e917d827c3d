"""Whole jobs with `exchange.compress`."""

from pathlib import Path

import pytest
from support.commands import main
from support.compressors import Half
from support.run_files import lines
from support.simulated_jobs import IRREGULAR, JOB, command, outcome, summary, train

import gosgd

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("job")]
MODULO = "exchange.compress=modulo"


def last_statistics(name, worker=0):
    return [line["exchange"] for line in lines(Path(name, f"workers/{worker}/metrics.jsonl")) if "exchange" in line][-1]


def test_simulated_modulo_is_reproducible_and_sends_more_messages():
    options = IRREGULAR, "exchange.rho=auto"
    train("first", *options, MODULO)
    train("second", *options, MODULO, "run.log_every=3")
    train("exact", *options)
    assert outcome("first")[0] == outcome("second")[0]
    assert last_statistics("first")["sent"] > 1.5 * last_statistics("exact")["sent"]
    assert summary("first")["loss"] == pytest.approx(summary("exact")["loss"], rel=0.03)


@pytest.mark.parametrize("fault", ["SIGKILL", "nan"])
@pytest.mark.nightly
def test_workers_converge_again_after_a_restart_or_divergence(monkeypatch, fault):
    options = MODULO, "train.steps=60", "run.checkpoint_every=5", "optimizer.name=support.simulated_jobs:PatientSGD"
    expected = train("undisturbed", *options)
    monkeypatch.setenv("FAULT", fault)
    found = train("run", *options)
    assert found["loss"] == pytest.approx(expected["loss"], rel=0.03)
    assert found["consensus_error"] < 10 * expected["consensus_error"]
    assert last_statistics("run", 1)["out_of_range"] < 0.2


@pytest.mark.nightly
def test_a_replicated_job_resumes():
    options = MODULO, "run.workers=2", "train.replicate=2", "optimizer.schedule={name: constant}"
    loss = train("run", *options)["loss"]
    assert train("run", *options, "train.steps=40", "--resume", "auto")["loss"] < loss
    assert last_statistics("run")["out_of_range"] < 0.2
    assert last_statistics("run")["exact_blocks"] == 0


def test_a_class_in_python_equals_the_built_in_format():
    train("built_in", "exchange.compress=float16")
    gosgd.train(JOB | {"exchange": JOB["exchange"] | {"compress": Half}, "run": JOB["run"] | {"dir": "custom"}})
    assert outcome("custom")[0] == outcome("built_in")[0]


def test_a_wrong_size_during_training_ends_the_job_with_exit_code_2(capfd):
    assert main(command("run", "exchange.compress=support.compressors:Unsteady")) == 2
    assert "compressor Unsteady: got (float16[255]) from encode" in capfd.readouterr().err
