"""Runs the training loops in loops.py and script_loops.py as jobs in the working directory."""

import json
import shutil
from pathlib import Path

import torch
import yaml
from safetensors.torch import load_file
from support import loops, script_loops
from support.commands import main

SIMULATED = "simulate={step_time: 1, jitter: 0.5, bandwidth: 10kbit/s}"


def write_jobs(folder):
    shutil.copy(loops.__file__, folder)
    shutil.copy(script_loops.__file__, folder)
    common = {
        "name": "job",
        "exchange": {"method": "fully_sync"},
        "train": {"steps": 14},
        "run": {"workers": 2, "log_every": 4, "tensorboard": False},
    }
    (folder / "loop.yaml").write_text(yaml.dump(common | {"loop": {"name": "loops:imitation"}}))
    (folder / "built_in.yaml").write_text(yaml.dump(common | loops.BUILT_IN))


def train(run, *arguments, job="loop.yaml"):
    assert main(["train", job, f"run.dir={run}", *arguments]) == 0


def train_script(function, *arguments, run="run", code=0, **options):
    """Run a loop from script_loops.py, and return the records that each process has written to the run directory."""
    loop = json.dumps({"name": f"script_loops:{function}", **options})
    assert main(["train", "loop.yaml", f"run.dir={run}", f"loop={loop}", *arguments]) == code
    files = sorted(Path(run).glob("records-*"))
    return [[json.loads(line) for line in file.read_text().splitlines()] for file in files]


def weights(run):
    return load_file(f"{run}/final/model.safetensors")


def summary(run):
    return json.loads(Path(run, "final/summary.json").read_text())


def column(file, key):
    return [json.loads(line)[key] for line in Path(file).read_text().splitlines()]


def assert_same_weights(first, second):
    torch.testing.assert_close(weights(first), weights(second), rtol=0, atol=0)
