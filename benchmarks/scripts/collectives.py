"""An all-reduce in a step, and the consensus after an epoch, under `gosgd run` beside torchrun.

python -m benchmarks.scripts.collectives --json benchmarks/results/scripts_collectives.json
"""

import argparse
import json
import statistics
import tempfile
from pathlib import Path

from benchmarks.common import command_line, report
from benchmarks.scripts import timed_operations
from benchmarks.scripts.launchers import gosgd_run, run, torchrun

Figures = dict[str, float]


def medians(launcher: list[str], *arguments: object) -> Figures:
    """Run timed_operations.py, and return the median of each figure over all ranks and repetitions."""
    with tempfile.TemporaryDirectory() as name:
        run(launcher, [timed_operations.__file__, *map(str, arguments)], Path(name))
        ranks = [json.loads(path.read_text()) for path in Path(name).glob("figures-*.json")]
    return {figure: statistics.median(value for rank in ranks for value in rank[figure]) for figure in ranks[0]}


def all_reduce(size: int, turns: int) -> list[Figures]:
    """Return the seconds of an all-reduce of two ranks under both launchers, in turns."""
    count = 200 if size < 10**6 else 1
    launchers = {"torchrun": torchrun(2), "gosgd": [*gosgd_run(2), "--exchange", "method=gosgd"]}
    return [
        {name: medians(launcher, "all_reduces", size, count)["all_reduce"] for name, launcher in launchers.items()}
        for _ in range(turns)
    ]


def consensus(given: argparse.Namespace) -> Figures:
    """Return the seconds of a consensus and of torch's all-reduce, and the peak memory in copies of the weights."""
    arguments = "ends_of_epochs", given.parameters, 3
    theirs = medians(torchrun(given.ranks), *arguments)
    ours = medians([*gosgd_run(given.ranks), "--steps", "equal", "--exchange", "rho=0.01"], *arguments)
    return {
        "consensus": ours["end_of_epoch"],
        "all_reduce": theirs["all_reduce"],
        "copies_gosgd": ours["peak_copies"],
        "copies_torchrun": theirs["peak_copies"],
    }


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.collectives", __doc__)
    sizes = command_line.whole(4)
    command.add_argument("--bytes", type=sizes, nargs="*", default=[2000, 10**8], help="of the all-reduces")
    command.add_argument("--turns", type=command_line.whole(1), default=3, help="pairs of runs for each")
    command.add_argument("--parameters", type=command_line.whole(0), default=124 * 10**6, help="of the consensus")
    command.add_argument("--ranks", type=command_line.whole(2), default=4, help="of the consensus")
    given, machine = command_line.begin(command, arguments, bytes=[2000], turns=1, parameters=0)
    reduces = {str(size): all_reduce(size, given.turns) for size in given.bytes}
    rows = [
        (size, *(f"{1000 * seconds:.3f}" for seconds in turn.values()), f"{turn['gosgd'] / turn['torchrun']:.2f}")
        for size, turns in reduces.items()
        for turn in turns
    ]
    print(report.table(("bytes", "torchrun, ms", "gosgd run, ms", "ratio"), rows))
    mean = consensus(given) if given.parameters else {}
    if mean:
        heads = ("consensus, s", "all-reduce, s", "peak copies, gosgd run", "peak copies, torchrun")
        print("\n" + report.table(heads, [[f"{value:.2f}" for value in mean.values()]]))
    report.finish(given, machine, {"all_reduce": reduces, "consensus": mean})


if __name__ == "__main__":
    report.run(main)
