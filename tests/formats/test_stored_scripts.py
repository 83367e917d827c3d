"""Stored runs of scripts can be inspected and resumed."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.commands import Command, environment, main
from support.interpreters import torchrun
from support.stored_runs import SCRIPT_RUNS, STORED, copy_of, json_of

from gosgd.launch.experiments.report.page import render_html
from gosgd.launch.experiments.report.run_reader import read_all

# Delays all steps until rank 0 has saved its initial weights. `start` ends by merging the messages that have arrived,
# so an earlier step by a peer would change those weights.
STEPS_WAIT_FOR_RANK_0 = """
import os, time
from torch.nn.modules.module import register_module_forward_pre_hook

def wait(*_):
    while not os.path.exists("first.pt"):
        time.sleep(0.01)

register_module_forward_pre_hook(wait)
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", SCRIPT_RUNS)
def test_a_script_continues_with_its_weights_and_step(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = copy_of(name)
    Path("train.py").write_text(STEPS_WAIT_FOR_RANK_0 + (STORED / "train.py").read_text())
    stored = load_file(run / "checkpoints/consensus.safetensors")["vector"].clone()
    assert main(["run", "--workers", "2", "--resume", str(run), "train.py", "16"]) == 0
    step, weights = torch.load("first.pt")
    assert step == 12
    assert weights.tolist() == stored[stored != 0].tolist()  # the flat vector has zero padding between its tensors
    summary = json_of(run / "final/summary.json")
    assert (summary["steps"], summary["job"]) == (16, 1)


@pytest.mark.parametrize("name", SCRIPT_RUNS)
@pytest.mark.slow
def test_status_and_report_read_the_run_of_a_script(name, capsys):
    assert main(["status", str(STORED / name), "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["state"], status["steps"]) == ("finished", 24)
    assert "script train.py" in render_html(read_all([STORED / name]), [])


@pytest.mark.slow
@pytest.mark.parametrize("version", [5, 6, 7])
def test_a_script_with_balanced_sync_continues_with_its_optimizer_state(version, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shutil.copy(STORED / "train_with_ddp.py", tmp_path)
    assert main(["run", "--workers", "2", "train_with_ddp.py", "8"]) == 0
    uninterrupted = torch.load("model-0.pt")
    run = copy_of(f"directory_{version}/script_with_ddp")
    assert main(["run", "--workers", "2", "--resume", str(run), "train_with_ddp.py", "8"]) == 0
    assert "fast-forwards through 4 steps" in capsys.readouterr().err
    torch.testing.assert_close(torch.load("model-0.pt"), uninterrupted)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """Train the script of the interrupted runs under torchrun without interruption, and return its folder."""
    folder = tmp_path_factory.mktemp("torchrun")
    words = ["--standalone", "--nproc-per-node=2", str(STORED / "train_in_epochs.py"), "0"]
    with Command(folder, words, environment(), torchrun) as process:
        assert process.wait() == 0, process.output(1)
    return folder


def resume_stopped(name):
    """Resume an interrupted run in the working directory, and return the loss after each epoch."""
    shutil.copy(STORED / "train_in_epochs.py", ".")
    assert main(["run", "--workers", "2", "--resume", str(copy_of(name)), "train_in_epochs.py", "0"]) == 0
    return json_of(Path("evaluations.json"))


def test_a_stopped_script_ends_with_the_weights_and_evaluations_of_torchrun(undisturbed, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert resume_stopped("1edf36b/script_stopped") == pytest.approx(json_of(undisturbed / "evaluations.json"))
    assert "fast-forwards through 20 steps" in capsys.readouterr().err
    torch.testing.assert_close(torch.load("model.pt"), torch.load(undisturbed / "model.pt"))


@pytest.mark.slow
def test_a_stopped_script_with_gossip_makes_only_its_remaining_steps(undisturbed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = json_of(STORED / "1edf36b/script_stopped_with_gossip/final/summary.json")
    losses = resume_stopped("1edf36b/script_stopped_with_gossip")
    after = json_of(Path("run/final/summary.json"))
    assert (before["interrupted"], after["interrupted"], after["method"]) == (True, False, "gosgd")
    assert 32 <= after["steps"] < 40  # at most part of one 8-step epoch is repeated
    # If the script had restarted from scratch, it would need all its epochs to beat torchrun's loss after epoch 1.
    assert max(losses[1:]) < json_of(undisturbed / "evaluations.json")[0]


@pytest.mark.slow
@pytest.mark.parametrize("release", ["8466932", "directory_7"])
def test_a_script_that_was_stopped_in_an_operation_replays_its_journal_segments(release, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shutil.copy(STORED / "train_with_average.py", tmp_path)
    words = ["--standalone", "--nproc-per-node=2", "train_with_average.py", "0"]
    with Command(tmp_path, words, environment(), torchrun) as process:
        assert process.wait() == 0, process.output(1)
    expected = torch.load(Path("result.pt").rename("of_torchrun.pt"))
    run = copy_of(f"{release}/script_stopped_in_operation")
    assert any(run.glob("journal/*.segment"))
    assert main(["run", "--workers", "2", "--resume", str(run), "train_with_average.py", "0"]) == 0
    assert "fast-forwards through 8 steps" in capsys.readouterr().err
    # The stored run may come from a CPU that rounds differently.
    torch.testing.assert_close(torch.load("result.pt"), expected, rtol=1e-12, atol=1e-12)
