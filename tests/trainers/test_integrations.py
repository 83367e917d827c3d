"""Two workers run the scripts of the pages about transformers and Lightning, and the example for Accelerate."""

import json
import re
import shutil
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from support.commands import Command, environment
from support.interpreters import having_imported, started_by_lightning, torchrun
from support.remote_objects import until
from support.workers import Team, replayed
from torch import nn

from gosgd.configs.support.errors import UserError
from gosgd.gossip.membership import control_words
from gosgd.gossip.membership.control_words import Member
from gosgd.gossip.membership.host_members import JobMembers
from gosgd.gossip.membership.job_directory import root
from gosgd.trainers.integrations.callback_base import IndependentTraining, require

ROOT = Path(__file__).parent.parent.parent


CHECKPOINTS = {
    "gpt2": ("out", "checkpoint-100"),
    "lightning": ("lightning_logs/version_0/checkpoints", "epoch=1-step=100.ckpt"),
}


LIBRARIES = ("accelerate", "lightning", "transformers.trainer", "transformers.models.gpt2.modeling_gpt2")
"""Their imports take longer than the scripts."""


def printed_by(program, folder, *arguments):
    """What a program and the processes that it starts print."""
    given = {key: value for key, value in environment().items() if key not in ("RANK", "WORLD_SIZE", "LOCAL_RANK")}
    with Command(folder, [*map(str, arguments)], given, program) as process:
        out, error = process.communicate()
    assert process.returncode == 0, error
    return out


def run_in_one_job(folder, *scripts):
    """What two workers print that run the scripts one after another."""
    options = ["--standalone", "--nproc-per-node=2", "-m", "support.traced_scripts"]
    return printed_by(partial(having_imported, LIBRARIES, torchrun), folder, *options, *scripts)


def test_workers_train_independently_and_end_with_the_consensus(tmp_path):
    scripts = [tmp_path / name for name in ("accelerate/loop.py", "gpt2/train.py", "lightning/train.py")]
    for script in scripts:
        script.parent.mkdir()
    shutil.copy(ROOT / "examples/accelerate_loop.py", scripts[0])
    for page, script in zip(("transformers.md", "lightning.md"), scripts[1:], strict=True):
        script.write_text(re.search(r"^```python\n(.*?)^```", (ROOT / "docs" / page).read_text(), re.M | re.S)[1])
    (tmp_path / "best").mkdir()
    best = shutil.copy(ROOT / "tests/support/best_models.py", tmp_path / "best")
    reports = re.findall("consensus of 2 workers.*", run_in_one_job(tmp_path, *scripts, best))
    assert len(reports) == 3
    assert "after 150 steps" in reports[0]  # 100 batches in each of 3 epochs, divided among two workers
    assert not list(root().glob("*gosgd-*"))

    for name, (checkpoints, last) in CHECKPOINTS.items():
        place = tmp_path / name
        found = [json.loads((place / f"found-{rank}.json").read_text()) for rank in range(2)]
        assert min(one["sent"] for one in found) > 0
        assert min(one["received"] for one in found) > 0
        assert {one["trained"] for one in found} <= {"GPT2LMHeadModel", "Classifier"}  # without DDP around it
        assert found[0]["seed"] != found[1]["seed"]
        assert found[0].get("best") == found[1].get("best")  # `trainer.test()` loads this checkpoint
        shares = [set(one["share"]) for one in found]
        assert min(map(len, shares)) > 1000
        assert len(shares[0] & shares[1]) < 8  # a few samples fill the last batch
        assert (place / checkpoints / last).exists()
        assert (place / checkpoints / "worker-1" / last).exists()

        consensus = replayed(place / "trace").state["0.0" if found[0]["mass"] else "1.0"]
        for file in ("saved-0", "saved-1", "model-0", "model-1"):
            np.testing.assert_allclose(np.load(place / f"{file}.npy"), consensus, rtol=1e-4, atol=1e-5)


def test_lightning_may_start_the_processes_and_average_weights(tmp_path):
    said = printed_by(started_by_lightning, tmp_path, ROOT / "tests/support/lightning_twice.py")
    assert int(re.search(r"sent (\d+)", said)[1]) > 0


class SmallTraining(IndependentTraining):
    def __init__(self, method, rank, options):
        super().__init__(**options)
        model = nn.Linear(2, 1)
        self.join(model, [torch.optim.SGD(model.parameters())], 0)


def test_all_survivors_know_that_a_worker_has_died():
    """Otherwise some would wait for the others in the process group."""
    team = Team("gosgd", 3, {"rho": 0.5}, worker=SmallTraining)
    try:
        first, second, third = team.workers
        first.begin("leave")
        words = JobMembers(team.directory).open(Member(0, 0))
        until(lambda: words[control_words.FINISHED])
        third.kill()
        assert [second.ask("leave"), first.answer()] == [False, False]
    finally:
        team.end()


def test_a_finished_worker_waits_for_one_that_makes_a_long_pause():
    """If it left, the other one would wait for it in the process group."""
    team = Team("gosgd", 2, {"rho": 0.5}, worker=SmallTraining)
    try:
        first, second = team.workers
        first.begin("leave")
        time.sleep(1.0)
        assert not first.answered()
        second.begin("leave")
        assert [first.answer(), second.answer()] == [True, True]
    finally:
        team.end()


def test_no_exchange_takes_place_between_the_steps_of_several_optimizers():
    """A GAN's generator may still need the weights of its forward pass when the discriminator has made its step."""
    training, model = IndependentTraining(rho=0.1), nn.Linear(2, 1)
    optimizers = [torch.optim.SGD(model.parameters()) for _ in range(2)]
    training.join(model, optimizers, 0)
    optimizers[1].step()
    assert training.exchange.steps == 0
    assert training.leave()


def test_a_training_after_an_interrupted_one_ends_its_exchange():
    """As in a notebook, where the process continues after Ctrl-C."""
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
    with pytest.raises(UserError, match=r"got a model in DataParallel, expected the model itself: pass model\.module"):
        IndependentTraining(rho=0.1).join(nn.DataParallel(nn.Linear(1, 1)), [], 0)
