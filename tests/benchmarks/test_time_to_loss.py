"""The benchmark of the time to DDP's loss runs at a small size, and computes its figures correctly."""

import json
import math
from types import SimpleNamespace

import pytest
import torch
from support.hosts import why_no_network
from torch.nn.utils import parameters_to_vector

from benchmarks.common import report
from benchmarks.time_to_loss import __main__ as benchmark
from benchmarks.time_to_loss import language_model, snapshots, tables
from benchmarks.time_to_loss.padding import Padding
from benchmarks.time_to_loss.search import Search
from benchmarks.time_to_loss.trial import KILLS, Outcome, Point, Task, Trial


def quick(folder, *arguments):
    files = ["--results", str(folder / "runs.jsonl"), "--json", str(folder / "out.json")]
    benchmark.main(["--quick", *files, *arguments])
    return json.loads((folder / "out.json").read_text())


@pytest.mark.slow
def test_engines_train_and_a_second_start_uses_the_saved_runs(tmp_path, capsys):
    selection = ["--scenarios", "equal", "--engines", "ddp,gosgd"]
    document = quick(tmp_path, *selection)
    ddp, gossip = document["results"]["rows"]
    assert (ddp["engine"], gossip["engine"]) == ("ddp", "gosgd")
    assert ddp["runs"][0]["reached"], "a padded run of DDP has the losses of the unpadded one"
    assert gossip["runs"][0]["loss"] < gossip["runs"][0]["curve"][0][2]
    assert "| gosgd, rho 1 | 1 |" in tables.filled(tables.PAGE.read_text(), document)

    saved = (tmp_path / "runs.jsonl").read_text()
    quick(tmp_path, *selection, "--plot", str(tmp_path / "a.png"))
    assert (tmp_path / "runs.jsonl").read_text() == saved
    assert "relative to DDP" in capsys.readouterr().out
    assert (tmp_path / "a.png").stat().st_size > 0


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
def test_every_scenario_runs(tmp_path):
    rows = quick(tmp_path, "--engines", "ddp,averager,gosgd")["results"]["rows"]
    assert [row["scenario"] for row in rows] == 3 * ["unequal"] + 3 * ["slow_link"] + 3 * ["equal"] + ["killed"]
    assert 0 < rows[-1]["runs"][0]["kills"] <= KILLS


def test_the_consensus_is_weighted_by_mass(tmp_path):
    (tmp_path / "text").write_text("to be or not to be " * 50)
    task = Task(str(tmp_path / "text"), "adamw", layers=1, width=8, context=4, batch=8, warmup=0, test_tokens=32)
    model = language_model.build_model(task, seed=0)
    inputs, targets = next(language_model.load_data(task).test_batches())
    expected = language_model.loss_of(model, inputs, targets).item()
    weights = parameters_to_vector(model.parameters()).detach()
    noise = torch.randn_like(weights)
    padding = Padding(0.0)
    padding.finish_update()
    for rank, (mass, offset) in enumerate([(3, noise), (1, -3 * noise)]):
        torch.nn.utils.vector_to_parameters(weights + offset, model.parameters())
        recorder = snapshots.Recorder(tmp_path, rank, model, padding, progress=0.0)
        while recorder.is_due(1.0):
            recorder.save(mass, rho=None)
    outcome = snapshots.evaluate(Trial(task, "gosgd", {}, lr=0.1, steps=1), tmp_path, kills=0)
    assert outcome.loss == pytest.approx(expected, abs=1e-4)


def test_the_time_is_that_of_the_first_crossing_of_the_interpolated_curve():
    curve = [Point(0.25, 10, 3.0), Point(0.5, 20, 2.0), Point(0.75, 30, 2.6), Point(1.0, 40, 1.9)]
    outcome = Outcome(curve, overruns=0, stretch=1, rho=None, kills=0)
    assert outcome.reaches(2.5) == Point(0.375, 15, 2.5)
    assert outcome.reaches(1.8) is None


def falling_loss(trial):
    """A run is best at a learning rate of 0.004, and gossip needs 1 + 1 / rho times the steps of DDP."""
    worth = trial.steps / (1 + 1 / trial.options.get("rho", math.inf))
    final = 4 - 0.3 * math.log(worth) + 0.01 * math.log(trial.lr / 0.004) ** 2
    curve = [Point(mark, mark * trial.steps, final + 1 - mark) for mark in snapshots.MARKS]
    return Outcome(curve, overruns=0, stretch=1, rho=None, kills=0)


def test_the_search_finds_the_learning_rate_and_a_schedule_that_just_suffices():
    plan = benchmark._plan(benchmark._parser().parse_args(["--steps", "100", "--rates", "0.1,1,2"]))
    search = Search(plan, SimpleNamespace(outcome=falling_loss))
    result = search.gossip(1.0, "equal", seed=1)
    assert result.trial.lr == 0.004
    assert result.reached and result.seconds == pytest.approx(200, rel=0.06)
    hopeless = search.gossip(0.1, "equal", seed=0)
    assert hopeless.reached is None and hopeless.trial.steps == 400
    assert search.best_fixed_rate("equal") == 2


def test_a_diverged_run_is_worse_than_every_other():
    assert Outcome([Point(1.0, 1, math.nan)], overruns=0, stretch=1, rho=None, kills=0).loss == math.inf


def test_ratios_pair_the_seeds_and_are_bounds_if_the_target_was_missed():
    ddp = {"runs": [{"seed": 0, "seconds": 10, "reached": True}, {"seed": 1, "seconds": 30, "reached": True}]}
    missed = {"runs": [{"seed": 0, "seconds": 20, "reached": False}]}
    assert tables.ratio(missed, ddp) == "> 2.00"
    assert tables.ratio(ddp, missed) == "< 0.50"


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("--rates fast", "got 'fast', expected a number"),
        ("--text none", "found no file or folder none"),
        ("--page", "got --page without --json"),
        ("--phase report", "found no measured run"),
        ("--engines gosgd --scenarios equal --rates 100", "rho"),
    ],
)
def test_a_mistake_is_told_before_any_run(words, why, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        benchmark.main(words.split())
    assert ended.value.code == 2
    assert why in capsys.readouterr().err


def test_the_page_and_the_readme_show_the_kept_figures():
    root = tables.PAGE.parent.parent
    document = json.loads((root / "benchmarks/results/time_to_loss.json").read_text())
    assert tables.filled(tables.PAGE.read_text(), document) == tables.PAGE.read_text()
    assert report.grid(*tables.headline(document["results"]["rows"])) in (root / "README.md").read_text()
