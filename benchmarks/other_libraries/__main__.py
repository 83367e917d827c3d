"""The same training job with gosgd and with other libraries, compared in one run.

Two workers with one thread each train the CNN of the recipes (200K parameters) and an MLP (7M) on synthetic images,
with the same initial weights, batches and optimizer, and an exchange every ten steps where the library has such a
setting.

Scenarios: `plain`; `slow`, in which a step of the last worker takes five times as long (workers that do not wait make
five times as many steps); `killed`, in which the last worker is killed. The engines take turns, and each round starts
new processes. Step times are relative to a loop without exchange in the same processes. `--environments DIR` holds a
virtual environment for each library; without it they are skipped.

For the columns in `COMPARED` the output states the ratio of gosgd to the best library, whichever is ahead.
"""

import argparse
import json
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, report, synthetic_files
from benchmarks.common.training_loops import BATCH_SIZE, CLASSES, NETWORKS
from benchmarks.other_libraries import environments, job_figures, job_processes, result_tables
from benchmarks.other_libraries.engine_table import BY_NAME, ENGINES, EngineRow
from benchmarks.other_libraries.job_files import Task
from benchmarks.other_libraries.result_tables import KILLED, PLAIN, SLOW
from gosgd.utils.errors import UserError

WORKERS = 2
PERIOD = 10
IMAGES = 2000
LEARNING_RATE = {"200k": 0.05, "7m": 0.02}
TARGET = 0.5
"""Training loss; it starts at 2.3."""
SLOWED = 5.0
PAIRS = 5
TURN = 20
LIMIT_S = 180.0
PAGE = Path(__file__).with_name("README.md")
QUICK = {"engines": "none,gosgd,persyn,ddp,averager", "models": "200k", "rounds": 1, "steps": 40, "patience": 5.0}


def task(row: EngineRow, scenario: str, model: str, steps: int) -> Task:
    """Settings of the job of an engine in a scenario."""
    return Task(
        module=row.module,
        variant=row.variant,
        needs_server=row.needs_server,
        workers=WORKERS,
        batch_size=BATCH_SIZE,
        learning_rate=LEARNING_RATE[model],
        period=PERIOD,
        steps=steps,
        slowed=SLOWED if scenario == SLOW else 1.0,
        killed_at=steps // 3 if scenario == KILLED else 0,
        pairs=PAIRS if scenario == PLAIN else 0,
        turn=min(TURN, steps),
    )


def measure(given: argparse.Namespace, found: dict[str, Any], stack: ExitStack) -> None:
    """Fill `found` round by round; a table gets another round only if the remaining time suffices."""
    fork_servers: dict[str, job_processes.ForkServer] = {}
    ready: dict[str, job_processes.ForkServer] = {}
    for name in given.engines.split(","):
        environment = environments.prepare(BY_NAME[name], given.environments)
        if environment.python is None:
            found["skipped"][name] = environment.reason
            report.progress(f"{name} is skipped: {environment.reason}")
        else:
            module = BY_NAME[name].module
            if module not in fork_servers:
                fork_servers[module] = stack.enter_context(job_processes.ForkServer(environment.python, module))
            ready[name] = fork_servers[module]
            found["versions"][name] = environment.versions
    began, taken = time.monotonic(), dict.fromkeys(blocks := _blocks(given), 0.0)
    for turn in range(given.rounds):
        for scenario, model in blocks:
            at = time.monotonic()
            if turn and at - began + taken[scenario, model] > 60 * given.minutes:
                report.progress(f"round {turn + 1}: no time is left for {scenario}, {model}")
                continue
            lists = found["runs"].setdefault(scenario, {}).setdefault(model, {name: [] for name in ready})
            # The order rotates, because the load of the machine changes over time.
            names = list(ready)[turn % len(ready) :] + list(ready)[: turn % len(ready)]
            for name in names:
                lists[name].append(_one(name, ready[name], scenario, model, given))
                report.progress(f"round {turn + 1}, {scenario}, {model}, {name}: {lists[name][-1]['outcome']}")
            taken[scenario, model] = max(taken[scenario, model], time.monotonic() - at)


def _blocks(given: argparse.Namespace) -> list[tuple[str, str]]:
    return [(scenario, model) for scenario in given.scenarios.split(",") for model in given.models.split(",")]


def _one(
    name: str, fork_server: job_processes.ForkServer, scenario: str, model: str, given: argparse.Namespace
) -> dict[str, Any]:
    network = NETWORKS[model]
    channels, side = network.shape[0], network.shape[1]
    images = synthetic_files.images(IMAGES, CLASSES, side, channels, seed=7)
    job = task(BY_NAME[name], scenario, model, given.steps)
    job_result = job_processes.run(fork_server, job, network.build(), images, given.patience, LIMIT_S)
    return job_figures.figures(job_result, job, TARGET)


def show(found: dict[str, Any]) -> None:
    """Print every table."""
    for scenario, models in found["runs"].items():
        for model, engines in models.items():
            if scenario == SLOW and PLAIN in found["runs"]:
                for name, runs in engines.items():
                    result_tables.add_kept_share(runs, found["runs"][PLAIN][model][name])
            print(f"\n{result_tables.show(scenario, model, engines, found['skipped'])}")
            print(result_tables.comparison(scenario, engines))
    print(f"\n{result_tables.reasons(found['runs'], found['skipped'])}\n")


def _kept(path: Path) -> dict[str, Any]:
    try:
        document = json.loads(path.read_text())
        document["results"]["runs"][KILLED]["200k"]["gosgd"]
    except OSError as error:
        raise UserError(f"--page: got {path}, which cannot be read: {error.strerror}") from None
    except ValueError, LookupError, TypeError:
        raise UserError(f"--page: got {path}, expected a JSON of this benchmark with the table of the page") from None
    return dict(document)


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("other_libraries", __doc__)
    parser.add_argument(
        "--environments", type=Path, metavar="DIR", help="folder for the virtual environments of the libraries"
    )
    parser.add_argument(
        "--engines",
        type=command_line.some_of(BY_NAME),
        default=",".join(row.name for row in ENGINES),
        help="(%(default)s)",
    )
    parser.add_argument(
        "--models", type=command_line.some_of(LEARNING_RATE), default=",".join(LEARNING_RATE), help="(%(default)s)"
    )
    parser.add_argument(
        "--scenarios",
        type=command_line.some_of(result_tables.SCENARIOS),
        default=",".join(result_tables.SCENARIOS),
        help="(%(default)s)",
    )
    parser.add_argument("--rounds", type=command_line.COUNT, default=5, help="(%(default)s)")
    parser.add_argument(
        "--minutes",
        type=command_line.at_least_zero,
        default=60.0,
        help="time limit: no table gets a further round that would end later",
    )
    parser.add_argument("--steps", type=command_line.whole(3), default=100, help="training steps per worker")
    parser.add_argument(
        "--page",
        type=Path,
        metavar="JSON",
        help="only update this benchmark's README.md from the JSON of an earlier run",
    )
    parser.add_argument(
        "--patience",
        type=command_line.above_zero,
        default=20.0,
        help="seconds without a step after which a job counts as hanging",
    )
    given = parser.parse_args(arguments)
    if given.page is not None:
        with command_line.mistakes(parser):
            filled = result_tables.filled(PAGE.read_text(), _kept(given.page))
        PAGE.write_text(filled)
        return
    if given.quick:
        given = argparse.Namespace(**{**vars(given), **QUICK})
    machine = report.machine()
    print(report.describe(machine))
    print(
        f"M = {WORKERS}, batch {BATCH_SIZE}, {given.steps} steps, an exchange every {PERIOD}, target: a training loss"
        f" of {TARGET}; a job without a step for {given.patience:g} s counts as hanging"
    )
    results: dict[str, Any] = {"skipped": {}, "versions": {}, "runs": {}}
    with ExitStack() as stack:
        measure(given, results, stack)
    show(results)
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
