"""The wall-clock comparison with torchft, and the released commands that `gosgd compare` has replaced."""

import json
import math
import subprocess
from pathlib import Path

import pytest
from torch import nn

from benchmarks.common.network_namespaces import why_none
from benchmarks.time_to_loss import __main__ as benchmark
from benchmarks.time_to_loss import paced, torchft_worker, wall_clock
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.launch.sweep.combinations import combinations

COMPARISONS = """
- {table: target, optimizer: adamw, engines: {ddp: [{lr: 0.004}]}}
- {table: times, optimizer: adamw, scenario: killed, engines: {torchft: [{lr: 0.004, time_limit_steps: 2}]}}
"""


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def git_history():
    if subprocess.run(["git", "cat-file", "-e", benchmark.COMMIT], cwd=benchmark.CHECKOUT).returncode:
        pytest.skip("the checkout lacks the git history")


@pytest.mark.slow
def test_the_released_command_trains_a_sweep_and_reports_it_again(git_history, capfd):
    Path("text").write_text("to be or not to be, that is the question " * 100)
    Path("matplotlib.py").write_text("raise ImportError")  # plots would take longer than the sweep
    benchmark.main(["--quick", "--text=text", "--engines=one_worker", "--results=runs.jsonl", "--json=a.json"])
    Path("matplotlib.py").unlink()
    (record,) = json.loads(Path("a.json").read_text())["results"]
    (run,) = record["runs"]
    assert run["loss"] < math.log(256) - 0.1
    assert run["simulated_seconds"] == 12
    assert record["curve"]["loss"][-1] == round(run["loss"], 3)
    assert len(record["trials"]) == 3

    benchmark.main(["--phase=report", "--results=runs.jsonl", "--json=b.json", "--plot=loss.png", "--page"])
    assert f"| one worker | {run['loss']:.3f}" in capfd.readouterr().out
    assert json.loads(Path("b.json").read_text())["results"] == [record]
    assert Path("loss.png").stat().st_size > 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["language_model", "adamw", "long", "stragglers"])
def test_the_released_sweep_files_plan_their_runs(name):
    runs = combinations(str(wall_clock.STUDY.with_stem(name)), ["seed=0"])
    assert {run.variant for run in runs} >= {"GoSGD", "DDP", "one worker", "no communication"}


@pytest.mark.slow
def test_a_released_command_that_no_sweep_can_express_runs_the_release(git_history, capfd):
    Path("text").write_text("to be or not to be, that is the question " * 100)
    Path("old.yaml").write_text(COMPARISONS)
    benchmark.main(["--quick", "--text=text", "--comparisons=old.yaml", "--engines=torchft", "--json=a.json"])
    assert "Measuring gosgd 0.8.0, not this version, for torchft" in capfd.readouterr().out
    document = json.loads(Path("a.json").read_text())
    assert document["release"] == "0.8.0"
    assert [row["engine"] for row in document["results"]["rows"]] == ["ddp", "torchft"]


@pytest.mark.slow
@pytest.mark.nightly
def test_saved_runs_of_the_release_give_its_published_table(git_history, capfd):
    Path("benchmarks/results").mkdir(parents=True)
    benchmark.main(["--phase=report", "--results=benchmarks/results/time_to_loss.jsonl", "--json=a.json", "--page"])
    assert "| a kill every 100 steps | torchft | 206 | 206 | 1.597 | 1.613 |" in capfd.readouterr().out


@pytest.mark.slow
def test_the_released_command_reports_a_mistake_when_it_runs_in_the_checkout(git_history, capfd, monkeypatch):
    monkeypatch.chdir(benchmark.CHECKOUT)  # where today's package `benchmarks` is on the path, too
    with pytest.raises(SystemExit) as ended:
        benchmark.main(["--page"])
    assert ended.value.code == 2
    assert "got --page without --json" in capfd.readouterr().err


def test_the_released_command_asks_for_the_git_history(capfd, monkeypatch):
    monkeypatch.setattr(benchmark, "CHECKOUT", Path.cwd())
    with pytest.raises(SystemExit) as ended:
        benchmark.main(["--quick"])
    assert ended.value.code == 2
    assert "expected a full clone" in capfd.readouterr().err


def test_a_paced_host_has_the_stragglers_of_the_simulation(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")
    monkeypatch.setenv("RANK", "2")
    (job,) = combinations(str(wall_clock.STUDY), ["variant=GoSGD", "seed=7", "simulate.jitter=0.7"])
    simulated = StepTimes(job.loaded.config.simulate, workers=4, seed=7)
    assert [*map(paced.step_times("0.4", "0.7", "7"), range(5))] == [simulated.of(2, step) for step in range(5)]


def test_the_fragments_of_torchft_are_equal_and_hold_tied_weights_once():
    model = nn.Sequential(*(nn.Linear(size, 1, bias=False) for size in (2, 3, 5, 5)))
    model[3].weight = model[2].weight
    fragments = torchft_worker.equal_fragments(model, 2)
    assert [[weight.numel() for weight in fragment] for fragment in fragments] == [[5], [3, 2]]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.skipif(bool(why_none()), reason=why_none())
def test_wall_clock_time_covers_the_paced_steps_and_the_start():
    Path("text").write_text("to be or not to be, that is the question " * 100)
    wall_clock.main(["--quick", "--simulate", "--text=text", "--json=a.json", "simulate.latency=5ms"])
    (run,) = json.loads(Path("a.json").read_text())["results"]
    assert run["seconds"] > run["training_seconds"] > 2
    assert run["round_trip_ms"] == 10 and run["simulated_loss"] < math.log(256) - 0.1
    assert run["interface_bytes"] > run["sent_bytes"]
    assert run["loss"] < math.log(256) - 0.1
