"""A script in five forms under `gosgd run` beside torchrun, with a slow worker and with a killed one.

python -m benchmarks.scripts --json benchmarks/results/scripts.json
"""

import argparse
from pathlib import Path

import torch
from torch.utils.data import default_collate

from benchmarks.common import command_line, report
from benchmarks.scripts import comparison, jobs, training
from benchmarks.scripts.jobs import Launcher, Pace
from benchmarks.scripts.launchers import torchrun

EPOCHS = 4
LAUNCHERS = jobs.LAUNCHERS | {
    "alone": Launcher(torchrun(1)),
    "gossip": jobs.GOSSIP,
}


def held_out_loss(folder: Path) -> float:
    """Return the loss of the saved model on a part of the text that no worker has seen."""
    model = training.NextByte()
    model.load_state_dict(torch.load(folder / "model.pt"))
    return float(model(**default_collate(training.samples(training.texts()[1], 20_000)))["loss"].item())


def _launchers(kind: str, given: argparse.Namespace) -> list[str]:
    if given.launchers:
        return list(given.launchers.split(","))
    return list(LAUNCHERS if kind == "loop" else jobs.LAUNCHERS)


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts", __doc__)
    scripts, launchers = command_line.some_of(training.LOOPS), command_line.some_of(LAUNCHERS)
    command.add_argument("--scripts", type=scripts, default=",".join(training.LOOPS), help="forms of the script")
    command.add_argument("--launchers", type=launchers, help="default: all, but alone and gossip only for the loop")
    command.add_argument("--step-s", type=command_line.above_zero, default=0.03, help="step time of the fast worker")
    command.add_argument("--steps", type=command_line.whole(12), default=152, help="steps of the job")
    comparison.add_options(command)
    command.add_argument("--widths", nargs="+", default=argparse.SUPPRESS, help=argparse.SUPPRESS)  # the same
    given, machine = command_line.begin(command, arguments, scripts="loop", steps=12, step_s=0.01)

    steps_of_epoch, sample_s = given.steps // EPOCHS, given.step_s / training.BATCH
    pace = Pace(EPOCHS * steps_of_epoch, "Embedding", [sample_s, comparison.SLOWDOWN * sample_s])
    results = comparison.Comparison(given, machine)
    with comparison.output_folder(given) as out:
        for kind in given.scripts.split(","):
            for name in _launchers(kind, given):
                epochs = EPOCHS // 2 if name == "alone" else EPOCHS  # the same steps, each with half the samples
                script = [training.__file__, kind, f"--samples={2 * training.BATCH * steps_of_epoch}"]
                folder = comparison.emptied(out / kind / name)
                results.run(folder, LAUNCHERS[name], [*script, f"--epochs={epochs}"], pace, held_out_loss)
    print(results.table())


if __name__ == "__main__":
    report.run(main)
