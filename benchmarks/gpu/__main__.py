"""Cost of gossip, of the trainer and of the regularizers on a GPU that several workers share; see docs/guide/gpus.md.

Parts: `memory` (copy, rounding and merge relative to the memory bandwidth), `exchange` (step time with gossip and DDP
relative to no exchange), `trainer` (throughput compared with a hand-written loop), `regularizers` (step time relative
to none), `optimizers` (step time of a GPT with Muon relative to AdamW), `balanced` (`balanced_sync` on all GPUs: step
time relative to `fully_sync`, and the weights after a kill compared with those of one process).
"""

import subprocess
from typing import Any

import torch

from benchmarks.common import command_line, report
from benchmarks.common.training_loops import NETWORKS
from benchmarks.gpu import balanced as gpu_balanced
from benchmarks.gpu import exchange as gpu_exchange
from benchmarks.gpu import memory as gpu_memory
from benchmarks.gpu import steps as gpu_steps

PARTS = ("memory", "exchange", "trainer", "regularizers", "optimizers", "balanced")
PUBLISHED = (
    "For scale, as published: 94.01 % on CIFAR-10 in 2.59 s on one A100 (airbench94_muon.py,"
    " github.com/KellerJordan/cifar10-airbench), 2.095 s reported since (github.com/hiverge/cifar10-speedrun)."
)


def devices(device: torch.device) -> dict[str, Any]:
    """Description of the GPU and its driver."""
    if device.type != "cuda":
        return {"device": device.type}
    asked = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        driver = subprocess.run(asked, capture_output=True, text=True, timeout=30, check=True).stdout.split()[0]
    except OSError, subprocess.SubprocessError, IndexError:
        driver = "unknown"
    about = torch.cuda.get_device_properties(device)
    return {
        "device": about.name,
        "devices": torch.cuda.device_count(),
        "memory_gb": round(about.total_memory / 1e9, 1),
        "driver": driver,
        "cuda": torch.version.cuda,
        "cudnn": torch.backends.cudnn.version(),  # type: ignore[no-untyped-call, unused-ignore]
    }


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("gpu", __doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument(
        "--device", choices=("cuda", "cpu"), default="cuda", help="cpu only checks that the script works"
    )
    parser.add_argument("--models", nargs="+", choices=NETWORKS, default=["7m", "25m"], help="models of the exchange")
    parser.add_argument(
        "--also", nargs="+", choices=gpu_exchange.OTHER_OPTIONS, default=[], help="further variants of the exchange"
    )
    parser.add_argument("--workers", type=command_line.COUNT, default=2, help="workers that share the device")
    parser.add_argument("--batch", type=command_line.COUNT, default=512, help="batch size of exchange and trainer")
    parser.add_argument("--rounds", type=command_line.COUNT, default=10)
    parser.add_argument("--steps", type=command_line.COUNT, default=100, help="steps per round")
    parser.add_argument("--compile", action="store_true", help="compile the models of the part trainer")
    given, found = command_line.begin(parser, arguments, models=["200k"], batch=8, rounds=2, steps=3)
    device = torch.device(given.device, 0) if given.device != "cpu" else torch.device("cpu")
    if device.type == "cuda" and not torch.cuda.is_available():
        parser.error("got --device cuda on a machine without a GPU that torch can use, expected one; try --device cpu")
    found |= devices(device)
    print(", ".join(f"{name} {value}" for name, value in devices(device).items()))
    results: dict[str, Any] = {}
    if "memory" in given.parts:
        results["memory"] = gpu_memory.measure(device, given.models, given.rounds)
        gpu_memory.show(results["memory"])
    if "exchange" in given.parts:
        results["exchange"] = []
        others = [*dict.fromkeys(given.also)]
        for model in given.models:
            made = gpu_exchange.measure(device, model, given.workers, given.batch, given.rounds, given.steps, others)
            results["exchange"].append(made)
            gpu_exchange.show(made)
    if "trainer" in given.parts:
        models = ["cnn"] if given.quick else ["cnn", "wide_resnet"]
        batch, rounds, steps = given.batch, given.rounds, given.steps
        if given.quick:
            batch, rounds, steps = 2, 1, 1  # bfloat16 is slow on many CPUs
        results["trainer"] = gpu_steps.trainer(device, models, batch, rounds, steps, given.compile)
        gpu_steps.show_trainer(results["trainer"])
        print(PUBLISHED)
    if "regularizers" in given.parts:
        model = "200k" if given.quick else "wide_resnet"
        results["regularizers"] = gpu_steps.regularized(device, model, min(given.batch, 128), given.rounds, given.steps)
        gpu_steps.show_regularized(results["regularizers"])
    if "optimizers" in given.parts:
        results["optimizers"] = gpu_steps.optimized(device, given.quick, given.rounds, given.steps)
        gpu_steps.show_optimized(results["optimizers"])
    if "balanced" in given.parts:
        results["balanced"] = []
        workers = max(3, given.workers)  # so that the survivors still need a connection
        if device.type == "cuda" and torch.cuda.device_count() > 1:
            workers = torch.cuda.device_count()
        for model in given.models:
            if not NETWORKS[model].config.reads_tokens:
                made = gpu_balanced.measure(device, model, workers, given.batch, given.rounds, given.steps)
                results["balanced"].append(made)
                gpu_balanced.show(made)
    print()
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
