"""Tests gradient compression (`compress`) of `fully_sync` on GPUs."""

from pathlib import Path

import pytest
import torch
from support.commands import main
from support.gpus import gosgd_with_forks
from support.loop_jobs import assert_same_weights, weights, write_jobs

pytestmark = pytest.mark.gpu
NIGHTLY_HOOKS = [pytest.param(hook, marks=pytest.mark.nightly) for hook in ("bfloat16", "float16", "powersgd")]


@pytest.fixture(autouse=True)
def jobs_in_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_jobs(tmp_path)


def train(run, *arguments):
    assert main(["train", "loop.yaml", f"run.dir={run}", *arguments], gosgd_with_forks) == 0


@pytest.mark.parametrize("hook", ["{name: powersgd, rank: 1}", *NIGHTLY_HOOKS])
def test_a_hook_resumes_bitwise_and_gives_the_weights_of_cpus(hook):
    Path("wide.py").write_text(LOOP)
    settings = f"exchange.compress={hook}", "loop.name=wide:loop"
    train("cpu", *settings, "run.device=cpu")
    train("gpu", *settings, "run.device=cuda")
    seeds = {Path(f"seed-{rank}").read_text() for rank in range(2)}
    assert len(seeds) == 2, "PowerSGD has given the GPUs the same dropout masks"
    torch.testing.assert_close(weights("gpu"), weights("cpu"), rtol=0, atol=2e-3)
    train("resumed", *settings, "run.device=cuda", "loop.stop_at=4")
    train("resumed", *settings, "run.device=cuda", "--resume", "auto")
    assert_same_weights("resumed", "gpu")


LOOP = """
from pathlib import Path
import torch
from torch import nn
from loops import samples, signal_once

def loop(worker, stop_at=None):
    model = nn.Sequential(nn.Linear(6, 24), nn.Tanh(), nn.Linear(24, 24), nn.Tanh(), nn.Linear(24, 3))
    optimizer = torch.optim.SGD(model.to(worker.device).parameters(), 0.1)
    model = worker.attach(model, optimizer)
    for step in worker.steps():
        signal_once(worker, step, stop_at)
        inputs, labels = (tensor.to(worker.device) for tensor in samples(8, 100 * worker.rank + step))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        if worker.device.type == "cuda":
            Path(f"seed-{worker.rank}").write_text(str(torch.cuda.initial_seed()))
"""
