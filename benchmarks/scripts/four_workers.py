"""Four workers with the step times 1, 1, 2 and 5 under `gosgd run`, beside DDP with batches that are divided by hand.

python -m benchmarks.scripts.four_workers --json benchmarks/results/scripts_four_workers.json
"""

from benchmarks.common import command_line, report
from benchmarks.scripts import comparison, training
from benchmarks.scripts.__main__ import held_out_loss
from benchmarks.scripts.jobs import Launcher, Pace
from benchmarks.scripts.launchers import gosgd_run, torchrun
from gosgd.gossip.methods.balanced_sync.split import divide

STEP_TIMES = (1.0, 1.0, 2.0, 5.0)


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark. The job `torchrun` has the best parts from its first step on."""
    command = command_line.parser("scripts.four_workers", __doc__)
    command.add_argument("--step-s", type=command_line.above_zero, default=0.1, help="step time of a fast worker")
    command.add_argument("--steps", type=command_line.COUNT, default=300, help="steps of the job")
    comparison.add_options(command)
    given, machine = command_line.begin(command, arguments, steps=6, step_s=0.001)

    ranks = len(STEP_TIMES)
    pace = Pace(given.steps, "Embedding", [time * given.step_s / training.BATCH for time in STEP_TIMES])
    script = [training.__file__, "own_batches", f"--samples={ranks * training.BATCH * given.steps}"]
    by_hand = ["--parts", *map(str, divide(ranks * training.BATCH, STEP_TIMES))]
    results = comparison.Comparison(given, machine)
    with comparison.output_folder(given) as out:
        for name, launcher, words in (("torchrun", torchrun(ranks), by_hand), ("gosgd", gosgd_run(ranks), [])):
            folder = comparison.emptied(out / "own_batches" / name)
            results.run(folder, Launcher(launcher), [*script, *words], pace, held_out_loss)
    print(results.table())


if __name__ == "__main__":
    report.run(main)
