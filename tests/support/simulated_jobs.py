"""A tiny job in simulated time, whose workers can be delayed, killed or paused through environment variables."""

import json
import os
import random
import signal
import time
from pathlib import Path

import torch
from safetensors.torch import load_file
from support.commands import main
from support.run_files import lines

import gosgd

JOB = {
    "name": "simulated",
    "data": {"name": "support.simulated_jobs:points", "batch_size": 8},
    "model": {"name": "mlp", "hidden": []},
    "optimizer": {"name": "support.simulated_jobs:DisturbedSGD", "lr": 0.05, "schedule": {"name": "cosine"}},
    "exchange": {"method": "gosgd", "rho": 0.5},
    "train": {"steps": 20},
    "run": {"workers": 3, "log_every": 5, "eval_every": 5, "tensorboard": False},
    "simulate": {"step_time": 1},
}
IRREGULAR = "simulate={step_time: [1, 1, 2.5], jitter: 0.5, bandwidth: 500B/s, latency: 100ms}"


def points():
    """Return a data set with 15 features and 16 classes, so that a linear model has 256 parameters."""
    inputs = torch.randn(400, 15, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, torch.nn.functional.pad(inputs, (0, 1), value=1).argmax(1))


class DisturbedSGD(torch.optim.SGD):
    """SGD that sleeps at random if $DELAYS is set. In its 12th step, worker 1 gets $FAULT: a signal or NaN weights."""

    calls = 0

    def step(self):
        self.calls += 1
        if "DELAYS" in os.environ:
            time.sleep(random.SystemRandom().choice([0, 0, 0.02]))
        super().step()
        fault = os.environ.get("FAULT")
        if not fault or self.calls != 12 or os.environ["RANK"] != "1":
            return
        if fault == "nan":
            self.param_groups[0]["params"][0].data.fill_(torch.nan)
        elif not Path("victim").exists():
            Path("victim").write_text(str(os.getpid()))
            os.kill(os.getpid(), signal.Signals[fault])


class PatientSGD(DisturbedSGD):
    """After worker 1 is killed, the others take ever slower steps until it is back. It needs some steps to rejoin."""

    pause_s = 0.1

    def step(self):
        if Path("victim").exists() and os.environ["RANK"] == "1":
            Path("rejoined").touch()
        elif Path("victim").exists() and not Path("rejoined").exists():
            time.sleep(self.pause_s)
            self.pause_s *= 1.4
        super().step()


class Talkative(gosgd.PerSyn):
    def step(self):
        super().step()
        torch.distributed.all_reduce(self.flat.vector.clone())


def taking_turns(rank, step):
    return 3.0 if step % 3 == rank else 1.0


def stalling(rank, step):
    return 100.0 if (rank, step) == (0, 3) else 1.0


def early(step, workers):
    """Average after each of the first five steps, and never again."""
    return torch.full((workers, workers), 1 / workers, dtype=torch.float64).numpy() if step < 5 else None


def at_random(rank, step):
    return random.random()


def negative(rank, step):
    return -1


def command(name, *overrides):
    Path("job.yaml").write_text(json.dumps(JOB))
    return ["train", "job.yaml", f"run.dir={name}", *overrides]


def summary(name):
    return json.loads(Path(name, "final/summary.json").read_text())


def train(name, *overrides):
    assert main(command(name, *overrides)) == 0
    return summary(name)


def outcome(name):
    """Return a run's final weights and all its metrics, except those that measure wall-clock time."""
    measured = {"time", "seconds", "samples_per_second", "longest_ms", "answer_ms", "waited_s"}

    def kept(line):
        return {key: kept(one) if isinstance(one, dict) else one for key, one in line.items() if key not in measured}

    files = [Path(name, "metrics.jsonl"), *sorted(Path(name).glob("workers/*/metrics.jsonl"))]
    weights = {key: one.tolist() for key, one in load_file(Path(name, "final/model.safetensors")).items()}
    return weights, [[kept(line) for line in lines(file)] for file in files]
