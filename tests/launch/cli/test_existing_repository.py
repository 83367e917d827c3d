"""Training in a repository that has modules called `configs`, `trainers`, `launch` and `gossip`."""

import json
import subprocess
import sys

import pytest
from support.commands import Command
from support.interpreters import torchrun_with_new_interpreters
from support.launching import environment, job_directories

pytestmark = pytest.mark.slow

FILES = {
    "configs/__init__.py": "WIDTH = 24\n",
    "trainers.py": "def batches(x, y, size):\n    while True:\n        yield from zip(x.split(size), y.split(size))\n",
    "launch/__init__.py": "from configs import WIDTH\n",
    "gossip.py": "NAME = 'theirs'\n",
    "networks/classifier.py": """
import math

from torch import nn

import gossip
import launch
import trainers
from configs import WIDTH

assert gossip.NAME == "theirs" and launch.WIDTH == WIDTH and trainers.batches


def build(shape, classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(math.prod(shape), WIDTH), nn.ReLU(), nn.Linear(WIDTH, classes))
""",
    "loop.py": """
import torch
from torch import nn

import gosgd
from networks.classifier import build
from trainers import batches

torch.manual_seed(0)
x = torch.randn(512, 8)
y = (x.sum(1) > 0).long()
model = build((8,), 2)
exchange = gosgd.build("gosgd", model, rho=0.5)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
for inputs, targets in batches(x, y, 32):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(inputs), targets).backward()
    optimizer.step()
    exchange.step()
    if exchange.steps == 100:
        break
if exchange.close():
    print("accuracy", (model(x).argmax(1) == y).float().mean().item())
""",
    "job.yaml": """
name: theirs
data: {name: digits, batch_size: 32}
model: {name: 'networks.classifier:build'}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 100}
run: {tensorboard: false, dir: run}
""",
}


@pytest.fixture
def repository(job):
    for name, text in FILES.items():
        path = job / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    return job


def under_torchrun(folder, *program: str, workers: int = 2) -> str:
    """Run torchrun with workers in new interpreters, which import modules from the repository, and return stdout."""
    options = ["--standalone", f"--nproc-per-node={workers}"]
    with Command(folder, [*options, *program], environment(), torchrun_with_new_interpreters) as process:
        out, err = process.communicate()
    assert process.returncode == 0, err
    return out


def alone(folder, *program: str) -> str:
    done = subprocess.run(
        [sys.executable, *program, "--workers", "2"], cwd=folder, env=environment(), capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_custom_loop_trains_under_torchrun_despite_module_name_clashes(repository):
    assert float(under_torchrun(repository, "loop.py", workers=1).removeprefix("accuracy ")) > 0.9
    assert job_directories() == []


@pytest.mark.parametrize("run", [alone, under_torchrun])
@pytest.mark.in_ci("alone")
def test_train_command_loads_user_model_despite_module_name_clashes(repository, run):
    assert "consensus model on test data" in run(repository, "-m", "gosgd", "train", "job.yaml")
    assert job_directories() == []
    summary = json.loads((repository / "run" / "final" / "summary.json").read_text())
    assert (summary["workers"], summary["steps"]) == (2, 100)
    assert summary["accuracy"] > 0.5
