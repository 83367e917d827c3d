"""The language-model sweep, and the benchmark command that applies its options to it."""

import json
import math
import shutil
import subprocess
from pathlib import Path

import pytest
from torch import nn

from benchmarks.common.network_namespaces import why_none
from benchmarks.time_to_loss import __main__ as benchmark
from benchmarks.time_to_loss import paced, pages, released_version, sweep_file, torchft_worker, wall_clock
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
    if subprocess.run(["git", "cat-file", "-e", released_version.COMMIT], cwd=released_version.CHECKOUT).returncode:
        pytest.skip("the checkout lacks the git history")


def planned(words):
    return combinations(str(benchmark.write_sweep(benchmark._parser().parse_args(["--out=runs", *words.split()]))), [])


@pytest.mark.slow
def test_the_command_runs_the_study_in_which_all_variants_have_equally_many_trials():
    study = combinations(str(sweep_file.STUDY), ["seed=0"])
    assert len({len(run.alternatives) for run in study}) == 1
    for ours, theirs in zip(planned("--seeds 0"), study, strict=True):
        for one, other in zip(ours.alternatives, theirs.alternatives, strict=True):
            assert one.config.model_dump(exclude={"simulate"}) == other.config.model_dump(exclude={"simulate"})
            assert one.config.simulate.bytes_per_s == other.config.simulate.bytes_per_s


def test_options_reach_the_configuration():
    unequal, linked = planned(
        '--engines gosgd --scenarios unequal,half_link --optimizer adamw --seeds 7 --gosgd-options {"rho":0.5}'
        " --quick --layers 3 --width 8 --context 5 --batch 6 --warmup 0 --test-tokens 99 --steps 11 --step-ms 250"
        " --target 3"
    )
    run = unequal.loaded.config
    assert (run.model.layers, run.model.width, run.data.context, run.data.batch_size) == (3, 8, 5, 6)
    assert (run.optimizer.name, run.optimizer.schedule.warmup, run.optimizer.weight_decay) == ("adamw", 0, 0.1)
    assert (run.data.test_tokens, run.train.steps, run.seed, run.exchange.rho) == (99, 11, 7, 0.5)
    assert (run.simulate.step_time, run.simulate.bandwidth) == ([0.25, 0.25, 0.5, 1.25] * 2, None)
    assert linked.loaded.config.simulate.bytes_per_s == 0.5 * 500e6 / 0.25
    assert linked.target.value == 3


def test_a_variant_may_be_the_same_in_two_scenarios():
    assert len(planned("--engines one_worker,balanced_sync --scenarios equal,unequal --seeds 0")) == 4


def test_released_engines_and_options_outside_the_study_still_plan_runs():
    runs = planned('--engines diloco,ideal_diloco,persyn,gosgd --seeds 0 --gosgd-options {"wire_dtype":"int8"}')
    assert [run.loaded.config.exchange.method for run in runs] == ["matrix", "matrix", "persyn", "gosgd"]


@pytest.mark.slow
def test_a_sweep_trains_and_is_reported_again(monkeypatch):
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

    monkeypatch.setattr(pages, "PAGE", Path(shutil.copy(pages.PAGE, ".")))
    benchmark.main(["--phase=report", "--results=runs.jsonl", "--json=b.json", "--plot=loss.png", "--page"])
    assert f"| one worker | {run['loss']:.3f}" in pages.PAGE.read_text()
    assert json.loads(Path("b.json").read_text())["results"] == [record]
    assert Path("loss.png").stat().st_size > 0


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


@pytest.mark.parametrize(
    ("words", "why"),
    [
        pytest.param("--text none --engines ddp", "found no file or folder none", marks=pytest.mark.slow),
        ("--page", "got --page without --json"),
        ("--phase report", "found no measured run"),
        ("--scenarios killed", "expected a full clone"),
        ("--phase measure", "expected a full clone"),
        ("--phase report --rates 1", "--wire-dtype: ignored, because"),
        ("--phase report --warmup 0", "--warmup: ignored, because"),
    ],
)
def test_a_mistake_or_an_option_without_effect_is_reported_before_any_run(words, why, capfd, monkeypatch):
    monkeypatch.setattr(released_version, "CHECKOUT", Path.cwd())
    with pytest.raises(SystemExit) as ended:
        benchmark.main(words.split())
    assert ended.value.code == 2
    assert why in capfd.readouterr().err


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_the_pages_show_the_stored_results(page):
    assert "<!-- end -->" in page.read_text()
    assert pages.filled(page) == page.read_text()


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
