"""Runs the Accelerate example and the scripts from the manual's transformers and Lightning pages with two workers."""

import json
import re
import shutil

import numpy as np
import pytest
import torch
from support.commands import ROOT
from support.interpreters import started_by_lightning, torchrun
from torch import nn

from gosgd.extras.integrations.callback_base import IndependentTraining, require
from gosgd.gossip.communication.membership.shm_directory import root
from gosgd.utils.errors import UserError

CHECKPOINTS = {
    "gpt2": ("out", "checkpoint-100"),
    "lightning": ("lightning_logs/version_0/checkpoints", "epoch=1-step=100.ckpt"),
}


def with_callback(example, library):
    """Return an example script after applying the diff with which the manual adds the library's callback."""
    script = (ROOT / "examples" / example).read_text()
    page = (ROOT / "docs/extras/scripts_with_local_steps.md").read_text()
    (change,) = (diff for diff in re.findall(r"^```diff\n(.*?)^```", page, re.M | re.S) if library in diff)
    (before,), (imports, _, after) = (re.findall(rf"^[{sign}](.*)", change, re.M) for sign in "-+")
    assert before in script
    return script.replace(before, f"{imports}\n{after}")


@pytest.mark.slow
def test_the_callbacks_gossip_under_torchrun_and_all_workers_end_with_the_consensus(tmp_path, with_libraries):
    scripts = [tmp_path / name for name in ("accelerate/loop.py", "gpt2/train.py", "lightning/train.py")]
    for script in scripts:
        script.parent.mkdir()
    shutil.copy(ROOT / "examples/accelerate_loop.py", scripts[0])
    scripts[1].write_text(with_callback("train_gpt2.py", "transformers"))
    scripts[2].write_text(with_callback("train_lightning.py", "lightning"))
    (tmp_path / "best").mkdir()
    best = shutil.copy(ROOT / "tests/support/best_models.py", tmp_path / "best")
    one_after_another = ["--standalone", "--nproc-per-node=2", "-m", "support.traced_scripts"]
    output = with_libraries(tmp_path, torchrun, [*one_after_another, *map(str, scripts), str(best)])
    reports = re.findall("consensus of 2 workers.*", output)
    assert len(reports) == 3
    assert "after 150 steps" in reports[0]  # 3 epochs of 100 batches, split between two workers
    assert not list(root().glob("*gosgd-*"))

    for name, (checkpoints, last) in CHECKPOINTS.items():
        place = tmp_path / name
        found = [json.loads((place / f"found-{rank}.json").read_text()) for rank in range(2)]
        assert min(one["sent"] for one in found) > 0
        assert min(one["received"] for one in found) > 0
        assert found[0].get("best") == found[1].get("best")  # `trainer.test()` loads this checkpoint
        assert (place / checkpoints / last).exists()
        for file in ("saved-1", "model-0", "model-1"):
            np.testing.assert_array_equal(np.load(place / f"{file}.npy"), np.load(place / "saved-0.npy"))


@pytest.mark.slow
def test_lightning_may_start_the_processes_and_average_weights(tmp_path, with_libraries):
    said = with_libraries(tmp_path, started_by_lightning, [str(ROOT / "tests/support/lightning_twice.py")])
    assert int(re.search(r"sent (\d+)", said)[1]) > 0


def with_uneven_streams(folder, with_libraries, *arguments):
    """Run support/uneven_lightning.py under torchrun, and return each rank's step count and final weights."""
    words = ["--standalone", "--nproc-per-node=2", "-m", "support.uneven_lightning", *arguments]
    with_libraries(folder, torchrun, words)
    return [json.loads((folder / f"found-{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.slow
def test_a_rank_with_a_longer_stream_goes_on_reducing_without_the_other(tmp_path, with_libraries):
    longer, shorter = with_uneven_streams(tmp_path, with_libraries)
    assert (longer["steps"], shorter["steps"]) == (24, 8)
    assert longer["weight"] == shorter["weight"]
    assert "undo or amplify" not in (tmp_path / "output").read_text()


@pytest.mark.slow
def test_sigterm_ends_a_rank_of_lightning_at_its_next_step(tmp_path, with_libraries):
    longer, shorter = with_uneven_streams(tmp_path, with_libraries, "signal")
    assert (longer["steps"], shorter["steps"]) == (24, 3)


def test_no_exchange_takes_place_between_the_steps_of_several_optimizers():
    """A GAN's generator may still need the weights of its forward pass after the discriminator's optimizer step."""
    training, model = IndependentTraining(rho=0.1), nn.Linear(2, 1)
    optimizers = [torch.optim.SGD([parameter]) for parameter in model.parameters()]
    training.join(model, optimizers, 0)
    optimizers[1].step()
    assert training.exchange.steps == 0
    assert training.leave()


def test_a_training_after_an_interrupted_one_ends_its_exchange():
    """This happens in a notebook, where the process survives Ctrl-C and training is started again."""
    training, model = IndependentTraining(rho=0.1), nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    training.join(model, [optimizer], 0)
    interrupted = training.exchange
    training.join(model, [optimizer], 0)
    optimizer.step()
    assert (interrupted.steps, training.exchange.steps) == (0, 1)
    assert training.leave()


def test_mistakes_are_reported_in_one_sentence():
    with pytest.raises(UserError, match=r"got numpy 2\S*, expected <1: pip install 'numpy<1'"):
        require("numpy", "<1")
    with pytest.raises(UserError, match=r"got no gosgd-absent, expected >=2: pip install 'gosgd-absent>=2'"):
        require("gosgd-absent", ">=2")
    with pytest.raises(UserError, match="rho"):
        IndependentTraining(rho=65)
    with pytest.raises(
        UserError, match=r"got a model wrapped in DataParallel, expected the model itself: pass model\.module"
    ):
        IndependentTraining(rho=0.1).join(nn.DataParallel(nn.Linear(1, 1)), [], 0)
