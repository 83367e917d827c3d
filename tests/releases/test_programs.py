"""Programs written for earlier releases still train and end with one model.

The folder `programs` has the scripts from each release's manual, examples and tests, and others that use a release's
features. Never change one to make a test pass, because users' programs must keep working unchanged.
"""

import json
import os
import re
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.commands import ROOT, gosgd
from support.interpreters import torchrun

PROGRAMS = Path(__file__).parent / "programs"
LAUNCHERS = {
    "gosgd": (gosgd, ["run", "--workers", "2"]),
    "gossip": (gosgd, ["run", "--workers", "2", "--exchange", "method=gosgd"]),
    "one worker": (gosgd, ["run", "--workers", "1"]),
    "torchrun": (torchrun, ["--standalone", "--nproc-per-node=2"]),
}


@pytest.fixture
def launch(tmp_path, with_libraries):
    """Return a function that runs a program in `tmp_path` and returns its output."""

    def run(launcher, name, *arguments):
        program, options = LAUNCHERS[launcher]
        paths = {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "tests")])}
        return with_libraries(tmp_path, program, [*options, str(PROGRAMS / name), *arguments], 0, paths)

    return run


def results(folder):
    return [json.loads(path.read_text()) for path in sorted(folder.glob("found-*.json"))]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "name", "saved"),
    [
        ("torchrun", "3d812c8/library_use.py", None),
        ("torchrun", "3d812c8/accelerate_loop.py", None),
        ("torchrun", "3d812c8/train_lightning.py", "final.ckpt"),
        ("torchrun", "3d812c8/train_gpt2.py", "out/model.safetensors"),
        ("gosgd", "0.2.0/library_use.py", None),
        ("gosgd", "0.2.0/accelerate_loop.py", None),
        ("gosgd", "0.2.0/my_script.py", "model.pt"),
        ("torchrun", "0.2.0/my_script.py", "model.pt"),
        ("gosgd", "0.2.0/train_lightning.py", "final.ckpt"),
        ("gosgd", "0.2.0/train_gpt2.py", "out/model.safetensors"),
        ("gossip", "0.3.0/my_script.py", "model.pt"),
        ("gossip", "0.3.0/train_lightning.py", "final.ckpt"),
        ("gossip", "0.3.0/train_gpt2.py", "out/model.safetensors"),
        ("gosgd", "0.4.0/my_script.py", "model.pt"),
        ("gosgd", "0.4.0/train_lightning.py", "final.ckpt"),
        ("gosgd", "0.4.0/train_gpt2.py", "out/model.safetensors"),
    ],
)
@pytest.mark.in_ci("torchrun-*", "*/my_script.py-*", "gosgd-0.2.0/library_use*", "gosgd-0.4.0/train_lightning*")
def test_a_program_of_the_manual_learns_and_saves(tmp_path, launch, launcher, name, saved):
    output = launch(launcher, name)
    if "gpt2" in name:  # an untrained model has a loss of 5.5
        assert float(re.search(r"consensus of 2 workers: loss ([\d.]+\d)", output)[1]) < 3.5
    else:  # random guessing has an accuracy of at most 0.25
        assert float(re.findall(r"accuracy (\d\.\d+)", output)[-1]) > 0.8
    assert saved is None or (tmp_path / saved).exists()


def test_a_loop_that_divides_its_batches_finds_the_true_weights(launch):
    weights = json.loads(re.search(r"consensus of 2 workers: (.*)", launch("torchrun", "0.4.0/divided.py"))[1])
    assert weights == [pytest.approx([1.0] * 8, abs=0.01)]


def test_a_loop_with_attach_learns(launch):
    output = launch("gosgd", "0.4.0/my_loop.py")
    # The initial loss is 1.4.
    assert float(re.search(r"consensus of 2 workers, loss of the last batch (.*)", output)[1]) < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("trainer", ["transformers", "lightning"])
def test_a_trainer_with_a_callback_completes_its_schedule(tmp_path, launch, trainer):
    launch("gosgd", "0.2.0/trainer_scripts.py", trainer)
    first, second = results(tmp_path)
    assert first["weight"] == second["weight"]
    assert (first["step"], first["rate"]) == (second["step"], second["rate"]) == (80, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "words"),
    [
        ("gosgd", ["trainer_variants.py", "compiled"]),
        ("one worker", ["trainer_variants.py", "compiled"]),
        ("gosgd", ["trainer_variants.py", "schedule-free"]),
        ("gosgd", ["lightning_average.py"]),
    ],
    ids=["compiled", "compiled alone", "schedule-free optimizer", "moving average in the module"],
)
def test_all_workers_end_with_the_same_trained_model(tmp_path, launch, launcher, words):
    launch(launcher, f"0.2.0/{words[0]}", *words[1:])
    found = results(tmp_path)
    assert len(found) == (1 if launcher == "one worker" else 2)
    assert found[0]["weight"] == found[-1]["weight"]
    assert found[0]["loss"] < 0.5  # an untrained model has a loss of at least 0.7


@pytest.mark.slow
def test_a_trainer_resumes_with_the_checkpoints_of_all_workers(tmp_path, launch):
    """Release 0.2.0 has written the folder, with `torchrun --nproc-per-node=2 trainer_variants.py begin`."""
    out = Path(shutil.copytree(PROGRAMS / "0.2.0/out", tmp_path / "out"))
    folders = [out / "checkpoint-10", out / "worker-1/checkpoint-10"]
    weights = [load_file(folder / "model.safetensors")["layer.weight"] for folder in folders]
    assert not torch.allclose(*weights)
    launch("torchrun", "0.2.0/trainer_variants.py", "resume")
    for found, folder in zip(results(tmp_path), folders, strict=True):
        step, weight, moment = found["first"]
        assert step == 10
        torch.testing.assert_close(torch.tensor(weight), (weights[0] + weights[1]) / 2)
        assert moment == torch.load(folder / "optimizer.pt")["state"][0]["exp_avg"].tolist()
