"""Communication schedules in `explain`, `consensus`, `train` and `replay`."""

import json

import numpy as np
import pytest
from support import schedules

from gosgd.configs import load
from gosgd.gossip.analysis import expected_error
from gosgd.launch.cli.main import main
from gosgd.trainers.config import RunConfig


def of(schedule):
    return ["small.yaml", f"exchange={{method: matrix, schedule: '{schedule}'}}"]


@pytest.mark.slow
def test_explain_command_reports_mixing_schedule_period_and_plots_topology(job, capsys, monkeypatch):
    monkeypatch.setattr(expected_error, "_SIMULATED_REPEATS", 2)
    assert main(["explain", *of("base_graph"), "exchange.tau=2", "--workers", "6", "--plot", "graph.svg"]) == 0
    assert "period: 4 exchanges in 8 steps\nexact consensus after 4 exchanges" in capsys.readouterr().out
    assert "exchange 4 of 4" in (job / "graph.svg").read_text()
    assert main(["explain", *of("random_matching"), "--workers", "16"]) == 0
    assert "does not repeat in the first 2,000 steps" in capsys.readouterr().out


def test_consensus_command_accepts_named_graphs_matrix_files_and_schedule_functions(job, capsys):
    np.save("k.npy", schedules.push(0, 4))
    names = "ring,k.npy,support.schedules:average_every"
    small = ["consensus", "--methods", names, "--workers", "4", "--rhos", "0.5", "--steps", "24", "--repeats", "4"]
    assert main([*small, "--option", "period=3", "--json", "-"]) == 0
    runs = json.loads(capsys.readouterr().out)["runs"]
    assert [run["messages"] for run in runs] == pytest.approx([2 / 2, 1.25 / 2, 1.5 / 6])
    for run in runs:
        assert run["level"] == pytest.approx(np.mean(run["theory"][12:]), rel=0.05)
    assert main([*small, "--option", "every=3"]) == 2
    assert "--option: no function in --methods has the parameter every" in capsys.readouterr().err


@pytest.mark.slow
def test_push_sum_consensus_error_of_real_workers_matches_theory(job, capsys):
    small = ["--workers", "3", "--rhos", "0.5", "--steps", "24", "--dim", "5000", "--repeats", "1", "--json", "-"]
    assert main(["consensus", "--methods", "support.schedules:push", "--real", *small]) == 0
    found = json.loads(capsys.readouterr().out)
    np.testing.assert_allclose(found["live"][0]["mean"], found["runs"][0]["theory"], rtol=0.08)
    assert found["live"][0]["effective_workers"] == pytest.approx(found["runs"][0]["effective_workers"])


def test_a_disconnected_graph_that_is_allowed_or_studied_warns_once(job, capsys):
    np.save("k.npy", schedules.halves(0, 4))
    job_words = [*of("k.npy"), "run.allow=separate_models", "--workers", "4"]
    simulation = ["consensus", "--methods", "k.npy", "--workers", "4", "--steps", "2"]
    for command in (["validate", *job_words], ["train", *job_words, "--dry-run"], simulation):
        assert main(command) == 0
        assert capsys.readouterr().err.count("warning: k.npy: the graph is disconnected") == 1


@pytest.mark.parametrize("method", ["matrix", "p2p"])
@pytest.mark.parametrize("schedule", ["k.npy", "support.schedules:halves"])
def test_a_disconnected_graph_is_rejected(job, capsys, method, schedule):
    np.save("k.npy", schedules.halves(0, 4))
    for command in ("validate", "train"):
        assert main([command, *of(schedule), f"exchange.method={method}", "run.dir=run", "--workers", "4"]) == 2
        error = capsys.readouterr().err
        assert "(w1, w2), (w3, w4) train separate models" in error and "add separate_models to run.allow" in error
    assert not (job / "run").exists()


@pytest.mark.slow
def test_a_function_that_connects_the_workers_after_the_searched_steps_is_accepted(job, capsys):
    late = [*of("support.schedules:average_every"), "exchange.period=1500000", "train.steps=2000000"]
    assert main(["validate", *late]) == 0
    assert "no exchange in the first 100,000 steps" in capsys.readouterr().err


@pytest.mark.slow
def test_push_sum_run_can_be_replayed_and_resumes_to_same_loss(job):
    train = ["train", *of("support.schedules:push"), "run.workers=3", "exchange.trace=events", "run.eval_every=0"]
    assert main([*train, "train.steps=9", "run.dir=whole"]) == 0
    assert main(["replay", "whole"]) == 0
    assert main([*train, "train.steps=5", "run.dir=parts"]) == 0
    assert main([*train, "train.steps=9", "run.dir=parts", "--resume", "auto"]) == 0
    whole, parts = (json.loads((job / name / "final/summary.json").read_text()) for name in ("whole", "parts"))
    assert parts["loss"] == whole["loss"]


@pytest.mark.slow
def test_job_fails_if_workers_generate_different_mixing_matrices(job, capfd):
    (job / "unseeded.py").write_text(
        "import numpy as np\ndef schedule(step, workers):\n"
        "    return np.random.default_rng().dirichlet(np.ones(workers), workers)\n"
    )
    assert main(["train", *of("unseeded:schedule"), "run.workers=2"]) == 2
    assert "step 0: got different matrices on the workers" in capfd.readouterr().err


def test_switching_from_easgd_to_mixing_matrix_method_keeps_the_period():
    assert load("digits_easgd", [], RunConfig).config.exchange.tau > 1
    assert (
        load("digits_easgd", ["exchange.method=matrix", "exchange.schedule=ring"], RunConfig).config.exchange.tau
        == load("digits_easgd", [], RunConfig).config.exchange.tau
    )
