"""Runs of all releases can be reported, analysed and sampled."""

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file
from support.run_files import lines
from support.stored_runs import RELEASES, RUNS, STORED, copy_of, json_of, newest_checkpoint

import gosgd
from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.trainers.evaluation.completed_run import load_completed_run
from gosgd.trainers.run_files.run_directory import RunDirectory


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.slow
def test_a_report_reads_all_figures_of_a_run(name):
    (run,) = read_all([STORED / name])
    stored = json_of(STORED / name / "final/summary.json")
    assert run.figures["loss"] == stored["loss"]
    assert run.figures.keys() <= {"loss", "accuracy", "local_loss", "local_accuracy", "perplexity", "bits_per_byte"}
    assert run.summary["steps"] == 12
    assert run.elapsed > 0
    assert len(run.evaluations) == len(lines(STORED / name / "metrics.jsonl")) > 0
    for rank, found in run.workers.items():
        assert len(found) == len(lines(STORED / name / f"workers/{rank}/metrics.jsonl"))
        assert all(line["job_step"] > 0 for line in found)


@pytest.mark.slow
@pytest.mark.nightly
def test_one_page_compares_runs_of_all_releases(tmp_path):
    pytest.importorskip("matplotlib")
    runs = [STORED / release / "gosgd" for release in RELEASES] + [STORED / "directory_8/simulated"]
    assert main(["report", *map(str, runs), "--out", "page.html"]) == 0
    page = (tmp_path / "page.html").read_text()
    assert "not ended" not in page
    for run in runs:
        assert f"{json_of(run / 'final/summary.json')['loss']:.4f}" in page


def test_the_summary_of_the_first_release_does_not_count_for_a_later_job():
    run = copy_of("8fae1bd/gosgd")
    (run / "env.json").write_text(json.dumps(json_of(STORED / "3d812c8/gosgd/env.json") | {"job": 1}))
    assert RunDirectory(run).summary_of_last_job() == {}


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.slow
def test_the_final_model_is_loaded(name):
    run = copy_of(name)
    model = load_completed_run(RunDirectory(run)).model
    stored = load_file(run / "final/model.safetensors")
    torch.testing.assert_close(dict(model.state_dict()), stored, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
@pytest.mark.in_ci("8fae1bd/*", "6aef368/*", "*/shards", "*/regularized")
def test_without_the_final_model_the_checkpoints_give_the_consensus(name):
    run = copy_of(name)
    final, method = load_file(run / "final/model.safetensors"), json_of(run / "final/summary.json")["method"]
    shutil.rmtree(run / "final")
    model = gosgd.open_run(run).load_model()
    saved = [load_file(newest_checkpoint(run, rank)) for rank in (0, 1)]
    if method in ("gosgd", "p2p", "async_diloco") or any("pending" in key for key in saved[0]):
        # The final model also includes updates that were in flight, so compare with the checkpoints' mean instead.
        masses = [float(one["masses"][0, 2]) if "masses" in one else 1.0 for one in saved]
        mean = (masses[0] * saved[0]["vector"].double() + masses[1] * saved[1]["vector"].double()) / sum(masses)
        first = next(model.parameters()).detach().flatten()
        torch.testing.assert_close(first, mean[: len(first)].float())
    else:
        averaged = {key: one for key, one in model.state_dict().items() if one.is_floating_point()}
        torch.testing.assert_close(averaged, {key: final[key] for key in averaged})


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.in_ci("8fae1bd", "8466932")
def test_a_run_is_analysed_with_its_checkpoints(release, capsys):
    pytest.importorskip("matplotlib")
    run = copy_of(f"{release}/gosgd")
    assert main(["analyze", str(run), "--steps", "1", "--only", "scores,binary,information", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["accuracy"] == pytest.approx(json_of(run / "final/summary.json")["accuracy"])
    steps = {point["step"] for point in found["information"]}
    assert {0, 12} < steps, "the initial weights, a checkpoint and the final model"


@pytest.mark.parametrize("name", [name for name in RUNS if name.endswith("/gpt")])
def test_a_language_model_continues_a_text(name, capsys):
    assert main(["sample", str(copy_of(name)), "3 plus", "--length", "5", "--temperature", "0"]) == 0
    text = capsys.readouterr().out
    assert text.startswith("3 plus")
    assert len(text) == len("3 plus") + 5 + 1
