"""The stored results of the language-model study, and the pages that show them."""

import json
import platform
from pathlib import Path

import pytest
import yaml
from support.commands import main as forked

from benchmarks.accuracy import orthogonal_updates
from benchmarks.study import __main__ as study
from benchmarks.study import pages
from gosgd.launch.cli.main import main


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_the_pages_show_the_stored_results(page):
    assert "<!-- end -->" in page.read_text()
    assert pages.filled(page) == page.read_text()


@pytest.mark.parametrize("case", pages.CASES)
def test_each_stored_learning_rate_is_the_best_and_inside_its_grid(case):
    for verdict in pages.verdicts(case):
        for row in verdict["rows"] + verdict["longer_rows"]:
            losses = dict(row["validation_losses"])
            assert min(losses) < row["tuned"]["optimizer.lr"] == min(losses, key=losses.get) < max(losses)


@pytest.mark.slow
@pytest.mark.parametrize("case", pages.CASES)
def test_explain_recommends_the_winner_of_each_case(case, capsys):
    verdict = pages.verdicts(case)[-1]
    (winner,) = (row for row in verdict["rows"] if row["name"] == verdict["best"])
    assert main(["explain", str(Path(study.__file__).with_name(f"{case}.yaml")), "--json"]) == 0
    link = json.loads(capsys.readouterr().out)["link"]
    advised = yaml.safe_load(link["exchange"])["exchange"]
    advised.pop("evaluate", None)  # it changes only the intermediate evaluations
    if link["orthogonalization_steps"] is not None:  # the comparison has no row with `train.orthogonalize`
        name = "gpt_" + case.split("_")[0]
        stored = json.loads((pages.STORED.parent / "orthogonal_updates_study.json").read_text())["results"]
        best = min((row for row in stored if row["case"] == name), key=lambda row: row["loss"])
        assert best["row"] == "GoSGD, orthogonalized" and best["loss"] < winner["score"]
        winner = orthogonal_updates.CASES[name].methods["GoSGD"]
    assert advised.items() <= winner["exchange"].items()


@pytest.mark.slow
def test_a_comparison_is_stored_with_its_trials_and_the_python_version(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cluster = "--bandwidth=1Gbit/s", "--step-time=1s", "--workers=2", "--methods=one worker"
    assert (
        forked(
            [
                "compare",
                "digits",
                "train={steps: 4, orthogonalize: false}",
                *cluster,
                "--tune",
                "optimizer.lr=0.01,0.1",
                "--out=a",
            ]
        )
        == 0
    )
    monkeypatch.setattr(pages, "STORED", Path())
    monkeypatch.setattr(pages, "PAGES", ())
    study.main(["a"])
    stored = json.loads(Path("digits_seeds_1.json").read_text())
    (row,) = stored["rows"]
    trials = sorted(Path("a/tuning").glob("*/final/summary.json"))
    assert row["validation_losses"] == [
        [lr, json.loads(file.read_text())["loss"]] for lr, file in zip((0.01, 0.1), trials, strict=True)
    ]
    assert (stored["python"], row["exchange"]["method"]) == (platform.python_version(), "none")


@pytest.mark.slow
def test_a_comparison_without_tuning_has_no_trials(tmp_path):
    cluster = "--bandwidth=1Gbit/s", "--step-time=1s", "--workers=2", "--methods=one worker"
    assert (
        forked(["compare", "digits", "train={steps: 4, orthogonalize: false}", *cluster, f"--out={tmp_path / 'a'}"])
        == 0
    )
    (row,) = study.record(tmp_path / "a")["rows"]
    assert (row["tuned"], row["validation_losses"]) == ({}, [])


def test_an_unfinished_comparison_is_rejected(tmp_path, capsys):
    with pytest.raises(SystemExit) as ended:
        study.main([str(tmp_path)])
    assert ended.value.code == 2 and "has no verdict.json" in capsys.readouterr().err
