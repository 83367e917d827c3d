"""Scripts under `gosgd run` beside DDP: time, loss and samples with unequal workers, and the cost of a killed worker.

python -m benchmarks.scripts --json benchmarks/results/scripts.json
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import default_collate

from benchmarks.common import command_line, report
from benchmarks.scripts import training

Figures = dict[str, Any]


def run_job(kind: str, step_s: list[float], samples: int, ddp: bool = False, kill: int | None = None) -> Figures:
    """Train for one epoch, and return the figures of the job. Times begin at its first step."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        script = [training.__file__, kind, name, "--samples", str(samples), "--step-s", *map(str, step_s)]
        script += ["--ddp"] if ddp else []
        script += [] if kill is None else ["--kill", str(kill)]
        if ddp:
            launcher = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node"]
        else:
            launcher = ["gosgd", "run", "--workers"]
        command = [sys.executable, "-m", *launcher, str(len(step_s)), *script]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"{' '.join(command)} has failed:\n{done.stderr}")
        return _figures(folder, samples, kill)


def _figures(folder: Path, samples: int, killed: int | None) -> Figures:
    files = sorted(folder.glob("steps-*.jsonl"))
    steps = {path.stem: [json.loads(line) for line in path.read_text().splitlines()] for path in files}
    survivors = [lines for name, lines in steps.items() if not name.startswith(f"steps-{killed}-")]
    result = json.loads((folder / "result.json").read_text())
    saved = torch.load(folder / "model.pt")
    model = training.Classifier().eval()
    model.load_state_dict(saved)
    others = [torch.load(path) for path in folder.glob("model-*.pt")]
    return {
        "seconds": result["ended"] - min(lines[0]["time"] for lines in steps.values()),
        "loss": model(**default_collate(training.samples(20_000, seed=2)))["loss"].item(),
        "last_rate": result["last_rate"],
        "samples_used": len({one for lines in steps.values() for line in lines for one in line["samples"]}) / samples,
        "longest_step_s": max(b["time"] - a["time"] for lines in survivors for a, b in itertools.pairwise(lines[1:])),
        "processes": len(steps),
        "all_have_saved_model": all(torch.equal(other[name], saved[name]) for other in others for name in saved),
    }


def unequal_workers(kind: str, given: argparse.Namespace) -> Figures:
    """Compare DDP and gossip with one of two workers five times slower."""
    step_s = [given.step_s, 5 * given.step_s]
    samples = 2 * given.steps * training.BATCH
    return {"ddp": run_job(kind, step_s, samples, ddp=True), "gossip": run_job(kind, step_s, samples)}


def killed_workers(kind: str, given: argparse.Namespace) -> Figures:
    """Run two equal workers without a fault, and with each of them killed at its tenth step."""
    steps = given.steps if kind == "loop" else given.steps_with_imports
    step_s = [given.step_s] * 2
    return {str(kill): run_job(kind, step_s, 2 * steps * training.BATCH, kill=kill) for kill in (None, 0, 1)}


def _print(results: dict[str, Figures]) -> None:
    rows = [("script", "time / DDP", "loss", "loss of DDP", "samples used", "last rate / first")]
    faults = [("script", "killed", "longest step, s", "without a kill", "returned", "all have the saved model")]
    for kind, result in results.items():
        ddp, gossip = result["unequal"]["ddp"], result["unequal"]["gossip"]
        figures = (gossip["seconds"] / ddp["seconds"], gossip["loss"], ddp["loss"], gossip["samples_used"])
        time, loss, other_loss, used = (f"{figure:.3f}" for figure in figures)
        rows.append((kind, time, loss, other_loss, used, f"{gossip['last_rate']:.3f}"))
        undisturbed = f"{result['killed']['None']['longest_step_s']:.3f}"
        for rank in "01":
            job = result["killed"][rank]
            longest, returned = f"{job['longest_step_s']:.3f}", str(job["processes"] == 3)
            faults.append((kind, rank, longest, undisturbed, returned, str(job["all_have_saved_model"])))
    print(report.table(rows[0], rows[1:]), report.table(faults[0], faults[1:]), sep="\n\n")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts", __doc__)
    scripts = command_line.some_of(training.LOOPS)
    command.add_argument("--scripts", type=scripts, default=",".join(training.LOOPS), help="forms of the script")
    command.add_argument("--step-s", type=command_line.above_zero, default=0.05, help="step time of a fast worker")
    command.add_argument("--steps", type=command_line.whole(12), default=100, help="steps of the job")
    command.add_argument(
        "--steps-with-imports", type=command_line.whole(12), default=200, help="the same if a restart imports a trainer"
    )
    given, machine = command_line.begin(command, arguments, scripts="loop", steps=20, step_s=0.01)
    results = {
        kind: {"unequal": unequal_workers(kind, given), "killed": killed_workers(kind, given)}
        for kind in given.scripts.split(",")
    }
    _print(results)
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
