"""A stored comparison can be reported, repeated without training, and launched."""

import shutil
from pathlib import Path

import pytest
from make_runs import COMMANDS
from support.commands import main
from support.stored_runs import STORED, contents, copy_of, json_of


@pytest.fixture(params=["sweep_3_comparison", "verdict_2"])
def folder(tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    shutil.copy(STORED / "comparison.yaml", tmp_path)
    return copy_of(f"{request.param}/comparison").rename("comparison")


@pytest.mark.slow
def test_the_report_has_the_stored_verdict(folder):
    assert main(["report", str(folder)]) == 0
    assert json_of(folder / "verdict.json")["text"][1] in (folder / "report.html").read_text()


@pytest.mark.slow
def test_the_same_command_gives_the_same_verdict_from_the_stored_runs(folder):
    verdict, runs = json_of(folder / "verdict.json"), {run: contents(run) for run in folder.glob("*_seed-0/final")}
    assert main(COMMANDS["comparison"]) == 0
    assert {run: contents(run) for run in folder.glob("*_seed-0/final")} == runs
    repeated = json_of(folder / "verdict.json")
    for key in ("best", "speedup_range", "baseline"):
        assert repeated[key] == verdict[key]
    stored_rows = {row["name"]: row for row in verdict["rows"] + verdict["longer_rows"]}
    for row in repeated["rows"] + repeated["longer_rows"]:
        assert stored_rows[row["name"]].items() <= row.items()


@pytest.mark.slow
def test_the_best_job_can_be_launched(folder):
    launch = ["launch", "slurm", str(folder / "best.yaml"), "run.dir=cluster", "--nodes", "2", "--gpus-per-node", "1"]
    assert main(launch) == 0
    assert Path("cluster/slurm.sh").is_file()


@pytest.mark.slow
def test_a_verdict_of_a_later_release_is_neither_read_nor_overwritten(folder, capfd):
    (folder / "verdict.json").write_text('{"format_version": 17}')
    assert main(COMMANDS["comparison"]) == main(["report", str(folder)]) == 2
    assert capfd.readouterr().err.count("got verdict format version 17, expected at most 2") == 2
    assert json_of(folder / "verdict.json") == {"format_version": 17}
