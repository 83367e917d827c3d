"""Check the speed-up of `gosgd compare` for a `loop` job against real runs on four hosts with limited links.

The winner and the baseline that reaches its loss each train with three seeds. Needs root, `ip` and `tc`.
"""

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from pydoc_data.topics import topics
from statistics import fmean
from typing import Any

import torch
import yaml
from torch import nn

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.joining_hosts import torchrun
from benchmarks.common.train_command import ROOT
from benchmarks.simulation.automatic_rate import slow_links
from gosgd import Worker
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes

_HOSTS, _MBITS, _CONTEXT = 4, 4, 8
_SIMULATE: dict[str, Any] = {"step_time": 0.2, "jitter": 0.5, "bandwidth": f"{_MBITS}Mbit/s"}
_TOLERANCE = 0.15
_ROWS_ON_ALL_HOSTS = "DDP,DDP bfloat16,DDP PowerSGD,GoSGD,PerSyn,async_diloco"


def train(worker: Worker, paced: bool = False) -> None:
    """Predict the next byte of Python's built-in help. With `paced`, each step takes as long as in the simulation."""
    windows = torch.tensor(list("".join(topics.values()).encode())).unfold(0, _CONTEXT + 1, 3)
    batches, held_out = worker.batches(windows[:-4000], batch_size=32, per_process=False), windows[-4000:]
    model = nn.Sequential(
        nn.Embedding(256, 16), nn.Flatten(), nn.Linear(16 * _CONTEXT, 512), nn.GELU(), nn.Linear(512, 256)
    )
    optimizer = torch.optim.AdamW(model.parameters(), 0.004)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, worker.total_steps)

    def loss_of(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])

    model = worker.attach(
        model, optimizer, schedulers=[scheduler], evaluate=lambda model: {"loss": loss_of(model, held_out)}
    )
    step_times = StepTimes(SimulateConfig(**_SIMULATE), worker.workers, worker.seed)
    for own_step, _ in enumerate(worker.steps()):
        end = time.monotonic() + paced * step_times.of(worker.rank, own_step)
        loss = loss_of(model, next(batches))
        time.sleep(max(0, end - time.monotonic()))  # before the backward pass, or it would hide DDP's all-reduce
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()


def on_hosts(file: Path, seed: int) -> dict[str, float]:
    job = yaml.safe_load(file.read_text()) | {"seed": seed}
    job["loop"]["paced"] = True
    job["run"]["eval_every"] = 0  # evaluations take no simulated time
    with slow_links(_HOSTS, _MBITS, round_trip_ms=0) as network, torchrun(network, job) as hosts:
        for host in hosts:
            host.wait_for_exit()
        summary = hosts[0].wait()
    training_s = max(sum(seconds.values()) - seconds["rank"] for seconds in summary["time_breakdown"])
    return {"loss": summary["loss"], "training_seconds": training_s, "with_final_average": summary["seconds"]}


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.verdict", __doc__)
    command.add_argument("--seeds", type=command_line.COUNT, default=3, help="default: %(default)s")
    command.add_argument("--steps", type=command_line.COUNT, default=60, help="default: %(default)s")
    command.add_argument("--methods", default=_ROWS_ON_ALL_HOSTS, help="as for gosgd compare")
    args, machine = command_line.begin(command, arguments, seeds=1, steps=30, methods="DDP bfloat16,async_diloco")
    if reason := network_namespaces.why_none():
        command.error(reason)
    job = {
        "name": "verdict",
        "loop": {"name": "benchmarks.simulation.verdict:train"},
        "exchange": {"method": "async_diloco"},
        "train": {"steps": args.steps, "sampling": "independent", "orthogonalize": False},
        "run": {"workers": _HOSTS, "device": "cpu", "tensorboard": False},
        "simulate": _SIMULATE,
    }
    with tempfile.TemporaryDirectory() as folder:
        out, file = Path(folder, "out"), Path(folder, "job.yaml")
        file.write_text(json.dumps(job))
        options = [f"--out={out}", f"--seeds={args.seeds}", f"--methods={args.methods}"]
        subprocess.run([sys.executable, "-m", "gosgd", "compare", str(file), *options], cwd=ROOT, check=True)
        verdict = json.loads((out / "verdict.json").read_text())
        if not verdict["baseline"]:
            command.exit(1, "the verdict has no speed-up to check\n")
        rows = {row["name"]: row for row in verdict["rows"] + verdict["longer_rows"]}
        pair = verdict["best"], verdict["baseline"]
        files = {name: out / f"launchable/{rows[name]['runs'][0]}.yaml" for name in pair}
        runs = [
            {"row": name, "seed": seed} | on_hosts(files[name], seed) for seed in range(args.seeds) for name in files
        ]
    keys = "loss", "training_seconds", "with_final_average"
    means = {name: [fmean(run[key] for run in runs if run["row"] == name) for key in keys] for name in files}
    print(report.table(["real runs", *keys], ([name, *(f"{one:.3f}" for one in row)] for name, row in means.items())))
    speedup, (low, high) = means[verdict["baseline"]][1] / means[verdict["best"]][1], verdict["speedup_range"]
    holds = (1 - _TOLERANCE) * low <= speedup <= (1 + _TOLERANCE) * high
    print(f"real speed-up {speedup:.2f}: {'' if holds else 'not '}within {_TOLERANCE:.0%} of {low:.2f} to {high:.2f}")
    del verdict["text"]  # it names the temporary folder
    report.finish(args, machine, {"verdict": verdict, "runs": runs, "speedup": speedup})


if __name__ == "__main__":
    report.run(main)
