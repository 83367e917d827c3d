"""The steps of `gosgd sweep` on this machine, and its messages."""

from __future__ import annotations

from argparse import Namespace
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from gosgd.launch.errors import DONE, FAILED, say
from gosgd.launch.output import table
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.tools.report.target import Target
from gosgd.launch.tools.sweep.checks import check_runs
from gosgd.launch.tools.sweep.combinations import combinations
from gosgd.launch.tools.sweep.comparison import update_comparison
from gosgd.launch.tools.sweep.folder import SweepEntry, SweepFolder
from gosgd.launch.tools.sweep.runs import State
from gosgd.launch.tools.sweep.scheduler import Machine, Scheduler
from gosgd.trainers.data.summary_line import counted, listed
from gosgd.utils.errors import UserError


def run_here(given: Namespace) -> int:
    """Check and train the runs that have no result, compare all, and return the exit code."""
    with ForkServer() as fork_server:
        folder, entries = plan(given)
        machine = Machine.here()
        gpus = given.gpus_per_run or len(machine.gpus)
        if gpus > len(machine.gpus):
            raise UserError(
                f"--gpus-per-run: got {gpus}, expected at most {len(machine.gpus)}, the number of GPUs on this machine"
            )
        runs = check_runs(entries, gpus)
        if given.dry_run:
            return list_runs(folder, entries)
        with folder.prepared(entries):
            if runs:
                say(_describe(folder, entries))
            interrupted = Scheduler(fork_server, machine, given.parallel).train(runs, len(entries))
            code = compare(folder, entries)
    return 128 + interrupted if interrupted else code


def plan(given: Namespace) -> tuple[SweepFolder, list[SweepEntry]]:
    """Return the folder and the runs of a command line."""
    workers = [] if given.workers is None else [f"run.workers={given.workers}"]
    wanted = combinations(given.config, [*given.overrides, *workers])
    folder = SweepFolder(given.out or Path("runs", f"{Path(given.config).stem}-sweep"))
    folder.target = wanted[0].target if given.target is None else Target.parse(given.target)
    folder.ignore_changed_files = given.ignore_changed_files
    return folder, folder.assign(wanted, given.ignore_changed_files)


def list_runs(folder: SweepFolder, entries: Sequence[SweepEntry]) -> int:
    """Print each run with its state."""
    print(table([(entry.run.name, entry.run.state().value) for entry in entries], left=2))
    print(_describe(folder, entries))
    return DONE


def compare(folder: SweepFolder, entries: Sequence[SweepEntry]) -> int:
    """Write and print the comparison. The exit code is 0 only if every run has finished."""
    print(update_comparison(folder.path))
    print(f"\n{_describe(folder, entries)}\n{folder.path / 'runs.csv'}\n{folder.path / 'report.html'}", flush=True)
    states = {entry.run.name: entry.run.state() for entry in entries}
    if others := [run.name for run in folder.runs() if run.name not in states and run.has_begun]:
        say(
            f"the comparison leaves out {counted(len(others), 'run')} that an earlier sweep command started in this"
            f" directory ({listed(others)})"
        )
    for state in (State.DIVERGED, State.FAILED):
        if names := [name for name in states if states[name] is state]:
            say(f"{state.value}: {listed(names)}")
    if not all(state.is_final for state in states.values()):
        say("run the same command again to continue the sweep")
    return DONE if set(states.values()) == {State.FINISHED} else FAILED


def _describe(folder: SweepFolder, entries: Sequence[SweepEntry]) -> str:
    counts = Counter(entry.run.state() for entry in entries)
    states = ", ".join(f"{counts[state]} {state.value}" for state in State if counts[state])
    return f"{counted(len(entries), 'run')} in {folder.path}: {states}"
