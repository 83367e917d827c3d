"""The headline benchmark: its jobs train the same model, its search is fair, and its page is current."""

import json
import math

import pytest

from benchmarks.common.run_file import RunFile
from benchmarks.headline import __main__ as benchmark
from benchmarks.headline import processes, results
from benchmarks.headline.search import DILOCO, ROWS, Search
from benchmarks.headline.trial import Outcome, Trial


@pytest.mark.nightly
@pytest.mark.slow
def test_gosgd_and_batches_that_are_divided_by_hand_train_the_same_model(tmp_path):
    ours, divided = (
        processes.run(Trial("unequal", engine, steps=12, lr=0.02, step_s=0.01), tmp_path / engine)
        for engine in ("gosgd", "divided")
    )
    assert ours.loss == pytest.approx(divided.loss, abs=1e-4)
    assert ours.loss < math.log(256) - 1


def falling_loss(trial):
    """Return a synthetic outcome. DiLoCo is best at its last setting and lowest learning rate, at 1.65x the steps."""
    worth, best_rate = trial.steps * trial.workers, 0.004
    if trial.engine == "diloco":
        worth, best_rate = worth / (1.65 if trial.options == DILOCO[-1] else 3), 0.002
    elif trial.engine == "torchft":
        worth /= 10
    return Outcome(100 / worth**0.5 + abs(trial.lr - best_rate), trial.steps * trial.step_s, kills=0)


def test_a_rival_gets_its_best_setting_and_the_fewest_steps_that_reach_the_loss():
    cell = Search(falling_loss, steps=100, step_s=2.0).cell(ROWS[-1], "diloco")
    assert cell.trial == Trial("slow_link", "diloco", 170, 0.002, 2.0, DILOCO[-1])
    assert (cell.outcome.seconds, cell.reached) == (340, True)


def test_a_job_that_misses_the_loss_is_shown_with_a_lower_bound(tmp_path):
    rows = [benchmark._measure(Search(falling_loss, steps=100, step_s=2.0), ROWS[0])]
    assert results.table(rows).endswith("| equal GPUs | 200 s | 200 s | > 800 s (torchft) |")
    results.draw(rows, tmp_path / "a.png")
    assert (tmp_path / "a.png").stat().st_size > 0


def read(path, machine):
    return RunFile(path, machine, lambda fields: Trial(**fields), Outcome)


def test_saved_jobs_keep_the_machine_that_has_timed_them(tmp_path):
    timed, untimed = Trial("equal", "gosgd", 10, 0.1, 0.2), Trial("equal", "torchrun", 10, 0.1)
    outcome = Outcome(1.0, 2.0, 0)
    read(tmp_path / "runs.jsonl", {"cpu": "first"}).add(timed._asdict(), outcome._asdict(), is_timed=True)
    read(tmp_path / "runs.jsonl", {"cpu": "second"}).add(untimed._asdict(), outcome._asdict(), is_timed=False)
    runs = read(tmp_path / "runs.jsonl", {"cpu": "third"})
    assert (runs.machine, runs.outcomes) == ({"cpu": "first"}, {timed: outcome, untimed: outcome})


def test_the_page_has_the_figures_of_the_kept_jobs():
    kept = results.PAGE.parents[2] / "benchmarks/results"
    runs = read(kept / "headline.jsonl", {})
    document = json.loads((kept / "headline.json").read_text())
    assert runs.machine == document["machine"]
    search = Search(runs.outcomes.__getitem__, document["settings"]["steps"], document["settings"]["step_s"])
    rows = [benchmark._measure(search, row) for row in ROWS]
    assert rows == document["results"]["rows"]
    assert results.filled(results.PAGE.read_text(), rows) == results.PAGE.read_text()


@pytest.mark.parametrize(
    ("words", "why"),
    [("--page", "got --page without --json"), ("--results other.jsonl", "expected runs of this benchmark")],
)
def test_a_mistake_is_told_before_any_job(words, why, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "other.jsonl").write_text("{}\n")
    with pytest.raises(SystemExit) as ended:
        benchmark.main(words.split())
    assert ended.value.code == 2
    assert why in capsys.readouterr().err
