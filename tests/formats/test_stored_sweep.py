"""A sweep stored by an earlier release can be resumed and reported."""

import csv
from pathlib import Path

import pytest
from make_runs import COMMANDS
from support.stored_runs import STORED, copy_of, json_of

from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.tables import groups_csv
from gosgd.launch.experiments.sweep.combinations import combinations
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.experiments.sweep.folder import SweepFolder


@pytest.fixture(params=["fe1f08b", "directory_8", "9dc2b88", "3425efa", "61306f0", "6aef368"])
def stored_sweep(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    copy_of(f"{request.param}/sweep").rename("sweep")


@pytest.mark.slow
def test_its_runs_are_not_trained_again(stored_sweep, capsys):
    assert main([*COMMANDS["sweep"], "--dry-run"]) == 0
    assert "2 runs in sweep: 2 finished" in capsys.readouterr().out


@pytest.mark.slow
def test_its_runs_are_trained_again_after_a_change_of_the_table(stored_sweep, capsys):
    with Path("table.csv").open("a") as table:
        table.write("0.5,red,yes,plum\n")
    assert main([*COMMANDS["sweep"], "--dry-run"]) == 0
    printed = capsys.readouterr()
    assert "2 pending" in printed.out
    assert "table.csv" in printed.err


def test_its_seeds_are_averaged(stored_sweep):
    (row,) = csv.DictReader(groups_csv(group_runs(read_runs([Path("sweep")]))).decode().splitlines())
    losses = [json_of(path)["loss"] for path in Path("sweep").glob("*/final/summary.json")]
    assert float(row["loss_mean"]) == pytest.approx(sum(losses) / 2)


def test_a_new_setting_is_evaluated_like_its_runs(stored_sweep):
    config, *overrides = COMMANDS["sweep"][1:-2]
    entries = SweepFolder(Path("sweep")).assign(combinations(config, [*overrides, "train.threads=1,2"], selects=True))
    assert [entry.run.state().value for entry in entries] == ["finished", "pending"] * 2
    settings = {(entry.loaded.config.data.held_out, entry.loaded.config.train.sampling) for entry in entries}
    assert settings == {("test", "independent")}


def test_a_tuned_sweep_keeps_its_trials_and_its_selection(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    folder = copy_of("sweep_3/tuned_sweep")
    (row,) = csv.DictReader(groups_csv(group_runs(read_runs([folder]))).decode().splitlines())
    assert (row["optimizer.lr"], row["at_grid_edge"]) == ("0.3", "optimizer.lr")
    assert float(row["best_test_loss_mean"]) == json_of(folder / "jobs/base.json")["best_on_test"]["loss"]
    assert main(["sweep", str(STORED / "tuned_sweep.yaml"), "--out", str(folder), "--dry-run"]) == 0
    assert "tuning: 2 finished" in capsys.readouterr().out
