"""Public training scripts under `gosgd run` beside torchrun, with a slow worker and with a killed one.

python -m benchmarks.scripts.public --sources DIR --out DIR --json benchmarks/results/scripts_public.json

It needs two GPUs or the stand-in for CUDA, timm 1.0.28, diffusers 0.40.0, torchvision and TRL, and clones of the
repositories that cases.py names.
"""

import argparse
import shutil
import traceback
from pathlib import Path

import torch

from benchmarks.common import command_line, report
from benchmarks.scripts import comparison, jobs
from benchmarks.scripts.jobs import Pace
from benchmarks.scripts.launchers import gosgd_run
from benchmarks.scripts.public.cases import CASES
from benchmarks.scripts.public.inputs import EPOCHS

MEMORY_LIMIT = 1.03
"""Times torchrun's peak, for the job that is killed, stopped and resumed."""
LAUNCHERS = jobs.LAUNCHERS | {
    # It shows how far chance moves the loss: noise and masks of a sample depend on the worker that computes it.
    "other-seed": jobs.LAUNCHERS["torchrun"],
    "async_diloco": jobs.Launcher([*gosgd_run(2), "--exchange", "method=async_diloco"]),
    "gossip": jobs.GOSSIP,
    "recovered": jobs.Launcher([*gosgd_run(2), "--steps=equal", "--resume=auto"], kill=0, stops=True),
}


def compare(name: str, out: Path, given: argparse.Namespace, results: comparison.Comparison) -> None:
    """Prepare the code and the data of a case, and run it with each launcher in a copy of them."""
    case, steps = CASES[name], given.steps // EPOCHS * EPOCHS
    prepared = comparison.emptied(out / name / "prepared")
    prepared.mkdir(parents=True)
    if case.source is not None:
        case.source.copy(given.sources, prepared)
    torch.manual_seed(0)
    case.write_inputs(prepared, steps)
    # A script with fixed steps sleeps as long in all as the others.
    own_steps = case.fixed_steps or steps
    sample_s = 0.0 if given.busy_loops else given.step_s * steps / own_steps / case.samples_of_step
    for launcher in given.launchers.split(","):
        is_reseeded = launcher == "other-seed"
        if is_reseeded and case.seed_option is None:
            continue
        script = case.command(steps) + ([f"{case.seed_option}={int(is_reseeded)}"] if case.seed_option else [])
        pace = Pace(own_steps, case.module, [sample_s, comparison.SLOWDOWN * sample_s], given.busy_loops)
        folder = shutil.copytree(prepared, comparison.emptied(out / name / launcher))
        limit = MEMORY_LIMIT * results.reserved_by_torchrun(name) if launcher == "recovered" else 0
        results.run(folder, LAUNCHERS[launcher]._replace(limit_bytes=int(limit)), script, pace, case.loss)


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.public", __doc__)
    cases, launchers = command_line.some_of(CASES), command_line.some_of(LAUNCHERS)
    usual = [name for name in CASES if not name.endswith("-wide")]
    command.add_argument("--sources", type=Path, required=True, metavar="DIR", help="folder with the clones")
    command.add_argument("--cases", type=cases, default=",".join(usual), help="scripts")
    command.add_argument(
        "--busy-loops", type=command_line.COUNT, default=0, help="slow a worker's core, without sleeps"
    )
    command.add_argument("--launchers", type=launchers, default="torchrun,gosgd,fast-killed", help="jobs of each")
    command.add_argument("--step-s", type=command_line.above_zero, default=0.03, help="step time of the fast worker")
    command.add_argument("--steps", type=command_line.whole(EPOCHS), default=60, help="steps of a job")
    comparison.add_options(command)
    given, machine = command_line.begin(command, arguments, steps=2 * EPOCHS, step_s=0.001)
    for source in (CASES[name].source for name in given.cases.split(",")):
        if source is not None and not source.is_in(given.sources):
            clone = source.clone(given.sources)
            command.error(f"found no commit {source.commit} in {clone}; clone {source.url} there")

    torch.set_num_threads(1)
    results, failed = comparison.Comparison(given, machine), []
    with comparison.output_folder(given) as out:
        for name in given.cases.split(","):
            try:
                compare(name, out, given, results)
            except Exception:
                traceback.print_exc()
                failed.append(name)
    print(results.table())
    if failed:
        raise SystemExit(f"could not prepare {', '.join(failed)}")


if __name__ == "__main__":
    report.run(main)
