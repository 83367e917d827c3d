"""The peak memory of a GPU under `gosgd run` beside torchrun, and whether a script trains with 1.03 times torchrun's.

python -m benchmarks.gpu.script_memory --json benchmarks/results/script_memory.json

It needs two GPUs. On the stand-in for CUDA it also counts the waits of the host in a step.
"""

import argparse
import itertools
import json
import tempfile
from pathlib import Path
from typing import Any

import torch

from benchmarks.common import command_line, report
from benchmarks.gpu import filling_script
from benchmarks.scripts import launchers

LIMIT = 1.03
_MIB = 2**20


def figures(launcher: list[str], arguments: list[str]) -> dict[str, Any] | None:
    """Return what the rank with the higher peak has measured, or None if the job has run out of memory."""
    with tempfile.TemporaryDirectory() as name:
        try:
            launchers.run(launcher, [filling_script.__file__, *arguments], Path(name))
        except RuntimeError as error:
            if "out of memory" in str(error):
                return None
            raise
        found: list[dict[str, Any]] = [json.loads(path.read_text()) for path in Path(name).glob("figures-*.json")]
    return max(found, key=lambda one: one["peak"])


def measure(model: str, has_views: bool, given: argparse.Namespace) -> dict[str, Any]:
    """Run one script under torchrun, under `gosgd run`, and under `gosgd run` with a limit."""
    arguments = [model, f"--steps={given.steps}", f"--width={given.width}", *(["--bucket-views"] if has_views else [])]
    gosgd = [*launchers.gosgd_run(2), "--restarts=0"]
    ddp = figures(launchers.torchrun(2), arguments)
    if ddp is None:
        raise SystemExit(f"{model} does not fit into these GPUs under torchrun")
    limited = figures(gosgd, [*arguments, f"--limit={int(LIMIT * ddp['peak'])}"])
    return {"torchrun": ddp, "gosgd": figures(gosgd, arguments), "gosgd_with_limit": limited}


def _row(case: dict[str, Any]) -> list[str]:
    ddp, ours = case["torchrun"], (case["gosgd"], case["gosgd_with_limit"])
    peaks = ["out of memory" if one is None else f"{one['peak'] / ddp['peak']:.3f}" for one in ours]
    waits = ["" if one is None or one["waits"] is None else f"{one['waits']:g}" for one in (ddp, case["gosgd"])]
    return [case["model"], "yes" if case["bucket_views"] else "no", f"{ddp['peak'] / _MIB:.0f}", *peaks, *waits]


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("gpu.script_memory", __doc__)
    command.add_argument("--models", nargs="+", choices=filling_script.MODELS, default=list(filling_script.MODELS))
    command.add_argument("--steps", type=command_line.whole(5), default=6, help="steps of each job")
    command.add_argument("--width", type=command_line.COUNT, default=2048, help="of the wide network")
    given, machine = command_line.begin(command, arguments, models=["wide"], width=256)
    if torch.cuda.device_count() < 2:
        command.error(f"got {torch.cuda.device_count()} GPUs, expected two; docs/guide/gpus.md describes a stand-in")
    machine["device"] = torch.cuda.get_device_name()
    cases = []
    for model, has_views in itertools.product(given.models, (False, True)):
        report.progress(f"{model}{', with bucket views' * has_views}")
        cases.append({"model": model, "bucket_views": has_views, **measure(model, has_views, given)})
    header = ["model", "bucket views", "torchrun, MiB", "gosgd run", "with the limit", "waits, torchrun", "gosgd run"]
    print(report.table(header, map(_row, cases)))
    report.finish(given, machine, cases)
    if any(case["gosgd_with_limit"] is None for case in cases):
        raise SystemExit(f"a script needs more than {LIMIT} times torchrun's memory")


if __name__ == "__main__":
    report.run(main)
