"""transformers' Trainer, Lightning and Accelerate with gosgd's integrations under `gosgd run`."""

import json

import pytest
import torch
from safetensors.torch import load_file
from support.commands import ROOT, gosgd
from support.interpreters import torchrun
from support.run_files import lines

pytestmark = pytest.mark.slow

SCRIPT = str(ROOT / "tests/support/trainer_scripts.py")
LAUNCHERS = {
    "gosgd": (gosgd, ["run", "--workers", "2", "--run-dir", "run"]),
    "torchrun": (torchrun, ["--standalone", "--nproc-per-node=2"]),
}
TRAINERS = ["transformers", "lightning"]


@pytest.fixture
def launch(job, with_libraries):
    """Return a function that runs a script with two workers in the folder `job` and returns the output."""

    def run(launcher, *script):
        program, options = LAUNCHERS[launcher]
        return with_libraries(job, program, [*options, *script])

    return run


def results(folder):
    return [json.loads(path.read_text()) for path in sorted(folder.glob("found-*.json"))]


def saved_weight(folder):
    if (folder / "saved").exists():
        return load_file(folder / "saved/model.safetensors")["layer.weight"].tolist()
    return torch.load(folder / "saved.ckpt")["state_dict"]["line.layer.weight"].tolist()


def check_complete_training(folder):
    first, second = results(folder)
    assert first["weight"] == second["weight"] == saved_weight(folder)
    assert (first["step"], second["step"]) == (80, 80)  # four epochs, as with DDP
    assert (first["rate"], second["rate"]) == (0, 0)
    assert (folder / "evaluations").read_text().split() == ["20", "40", "60", "80"]


@pytest.mark.parametrize("trainer", TRAINERS)
@pytest.mark.in_ci("transformers")
def test_a_killed_worker_returns_and_the_trainer_completes_its_epochs(job, launch, trainer):
    launch("gosgd", SCRIPT, trainer, "kill")
    check_complete_training(job)
    assert (job / "returned").exists()


@pytest.mark.nightly
@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_trainer_completes_its_epochs_under_torchrun(job, launch, trainer):
    launch("torchrun", SCRIPT, trainer)
    check_complete_training(job)


@pytest.mark.parametrize("steps", ["total", "each"])
@pytest.mark.in_ci("total")
def test_a_stopped_trainer_saves_and_loses_no_step(job, launch, steps):
    launch("gosgd", "--grace=300", SCRIPT, "transformers", steps, "stop")
    assert not results(job)
    launch("gosgd", "--resume=auto", SCRIPT, "transformers", steps, "resume")
    check_complete_training(job)
    assert all(21 < one["first"] < 40 for one in results(job))


@pytest.mark.parametrize("trainer", TRAINERS)
@pytest.mark.in_ci("lightning")
def test_early_stopping_ends_all_workers_with_the_same_best_model(job, launch, trainer):
    launch("gosgd", SCRIPT, trainer, "early")
    first, second = results(job)
    assert len((job / "evaluations").read_text().split()) == 3
    assert first["best"] == second["best"]
    assert first["weight"] == second["weight"] == saved_weight(job)
    assert len([line["test_loss"] for line in lines(job / "run/metrics.jsonl")]) == 3
    if trainer == "transformers":
        assert load_file(job / first["best"] / "model.safetensors")["layer.weight"].tolist() == saved_weight(job)


@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.in_ci("gosgd")
def test_workers_divide_a_stream_and_can_reduce_in_every_step(job, launch, launcher):
    launch(launcher, SCRIPT, "stream")
    first, second = results(job)
    assert (first["seen"], second["seen"]) == ([*range(0, 16, 2)] * 2, [*range(1, 16, 2)] * 2)
    assert first["sums"] == second["sums"] == [*range(1, 32, 4)] * 2


def test_a_loop_with_accelerate_ends_with_the_consensus(launch):
    assert "consensus of 2 workers after 150 steps" in launch("gosgd", str(ROOT / "examples/accelerate_loop.py"))
