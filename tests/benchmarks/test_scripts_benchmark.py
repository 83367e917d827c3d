"""The script benchmarks time the right steps, report failures, and make only the declared edits to public scripts."""

import argparse
import json
import subprocess

import pytest

from benchmarks.scripts import __main__ as scripts
from benchmarks.scripts import comparison, four_workers, jobs
from benchmarks.scripts.public.source import Source

# A minimal launcher that forks its workers, sets RANK only after the fork, and starts rank 1 twice.
FORKING_LAUNCHER = """
import os, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
for rank in "011":
    if not os.fork():
        os.environ["RANK"] = rank
        for step in range(3):
            model.train()(torch.ones(4, 1))
            model.eval()(torch.ones(100, 1))
            optimizer.step()
        os._exit(0)
    os.wait()
print("batches: equal")
"""


@pytest.mark.nightly
@pytest.mark.slow
def test_forked_workers_sleep_by_the_sample_and_one_is_killed_once(tmp_path):
    (tmp_path / "launcher.py").write_text(FORKING_LAUNCHER)
    job = jobs.run_job(jobs.Launcher(["launcher"], kill=1), [], jobs.Pace(3, "Linear", [0.001, 0.005]), tmp_path, 500)
    assert job["exit_code"] == 0 and job["was_killed"]
    assert job["steps"] == [[3], [1, 3]] and job["samples"] == [12, 16]
    assert job["division"] == ["batches: equal"]
    ranks = jobs.recorded_steps(tmp_path)
    assert all(step["ended"] - step["began"] >= 0.02 for steps in ranks[1] for step in steps)
    assert job["steps_s"] == ranks[0][0][-1]["ended"] - ranks[0][0][0]["began"]  # excludes rank 1's late restart


def test_a_job_that_is_ended_is_added_to_the_earlier_ones_without_a_loss(tmp_path):
    given = argparse.Namespace(json=tmp_path / "out.json", limit_s=0.01)
    for name in ("torchrun", "gosgd"):
        results = comparison.Comparison(given, {})
        results.run(tmp_path / "loop" / name, jobs.LAUNCHERS[name], [], jobs.Pace(3, "", []), scripts.held_out_loss)
    written = json.loads(given.json.read_text())["results"]["loop"]
    assert [(job["failure"], job["loss"]) for job in written.values()] == 2 * [("time limit", None)]
    assert "| loop | torchrun | time limit |" in results.table()


def test_only_jobs_with_the_same_pace_are_compared():
    reference = {"failure": None, "pace": [12], "loss": 2.0, "steps_s": 8.0}
    job = reference | {"loss": 2.5, "steps_s": 2.0}
    assert comparison.relative(job, reference) == {"loss_above_torchrun": 0.5, "time_over_torchrun": 0.25}
    assert set(comparison.relative(job | {"pace": [24]}, reference).values()) == {None}


def test_public_code_comes_from_its_commit_and_every_replacement_must_match(tmp_path):
    clone = tmp_path / "project"
    clone.mkdir()
    (clone / "train.py").write_text("nccl")
    git = ["git", "-C", str(clone), "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for words in ("init", "add .", "commit --no-gpg-sign -m first"):
        subprocess.run([*git, *words.split()], check=True, capture_output=True)
    (clone / "train.py").write_text("edited")
    source = Source("owner/project", "HEAD", {"train.py": {"nccl": "gloo"}})
    assert source.is_in(tmp_path) and not source._replace(commit=40 * "1").is_in(tmp_path)
    source.copy(tmp_path, tmp_path / "copy")
    assert (tmp_path / "copy" / "train.py").read_text() == "gloo"
    with pytest.raises(ValueError, match="expected 'cuda' in train"):
        source._replace(files={"train.py": {"cuda": "cpu"}}).copy(tmp_path, tmp_path / "copy")


@pytest.mark.slow
@pytest.mark.usefixtures("forked_launchers")
@pytest.mark.nightly
def test_one_worker_alone_is_clearly_worse_than_two_after_the_same_steps(tmp_path):
    path = tmp_path / "out.json"
    scripts.main(["--scripts=loop", "--launchers=torchrun,alone", "--step-s=1e-5", "--limit-s=250", f"--json={path}"])
    found = json.loads(path.read_text())["results"]["loop"]
    assert found["torchrun"]["steps"] == [[152], [152]] and found["alone"]["steps"] == [[152]]
    assert found["alone"]["loss_above_torchrun"] > 0.04


@pytest.mark.slow
@pytest.mark.usefixtures("forked_launchers")
def test_batches_that_are_divided_by_hand_train_the_model_that_gosgd_trains(tmp_path):
    four_workers.main(["--steps=6", "--step-s=0.001", f"--json={tmp_path / 'out.json'}"])
    found = json.loads((tmp_path / "out.json").read_text())["results"]["own_batches"]
    assert found["torchrun"]["samples"] == [6 * part for part in (48, 48, 23, 9)]
    assert abs(found["gosgd"]["loss_above_torchrun"]) < 1e-4
