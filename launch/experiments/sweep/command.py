"""Top-level flow of `gosgd sweep`: plan, validate, tune, train and compare the runs."""

from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from gosgd.configs.loader import with_values
from gosgd.launch.errors import DONE, FAILED, print_message
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.sweep.checks import CheckedRun, check_runs
from gosgd.launch.experiments.sweep.combinations import Combination, combinations
from gosgd.launch.experiments.sweep.comparison import read_runs, update_comparison
from gosgd.launch.experiments.sweep.folder import LAUNCHABLE_DIR, SweepEntry, SweepFolder
from gosgd.launch.experiments.sweep.runs import State
from gosgd.launch.experiments.sweep.scheduler import Machine, Scheduler
from gosgd.launch.experiments.sweep.tuning import apply_best_candidates, tuning_metric, tuning_trials
from gosgd.launch.output import table
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.data.summary_line import name_list, pluralize
from gosgd.trainers.score_on_test_set import add_test_score
from gosgd.utils.errors import UserError

CheckFn = Callable[[Sequence[SweepEntry]], list[CheckedRun]]
TrainFn = Callable[[SweepFolder, Sequence[SweepEntry], Sequence[CheckedRun]], int | None]
"""Callback that trains runs. It returns 0, the signal number if interrupted, or None if the runs are left to SLURM."""


def run_locally(args: Namespace) -> int:
    """Run the sweep on this machine, skipping runs that already have a result. Return the exit code."""
    with ForkServer() as fork_server:
        folder, planned_runs = plan(args)
        machine = Machine.detect()
        gpus = args.gpus_per_run or len(machine.gpus)
        if gpus > len(machine.gpus):
            raise UserError(
                f"--gpus-per-run: got {gpus}, expected at most {len(machine.gpus)}, the number of GPUs on this machine"
            )

        def train_fn(sweep_folder: SweepFolder, entries: Sequence[SweepEntry], runs: Sequence[CheckedRun]) -> int:
            print_message(_status_line(sweep_folder, entries))
            return Scheduler(fork_server, machine, args.parallel).train(runs, len(entries))

        check = partial(check_runs, max_gpus=gpus, printed_lines=set())
        if not args.dry_run and (signum := _check_metrics_of_loop(folder, planned_runs, check, train_fn)):
            return 128 + signum
        return run_sweep(folder, planned_runs, check, train_fn, args.dry_run)


def _check_metrics_of_loop(
    folder: SweepFolder, planned: Sequence[Combination], check: CheckFn, train: TrainFn
) -> int | None:
    """Before a loop's first trial, train one step, because only its evaluation shows whether trials can be ranked."""
    trial = next((trial for trial in tuning_trials(planned) if trial.loaded.config.loop), None)
    if trial is None or any(run.has_begun for run in folder.trials_folder().runs()):
        return 0
    one_step = with_values(trial.loaded, {"train.epochs": None, "train.steps": 1, "run.loggers": []})
    folder.path.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=f"{folder.path.name}-", dir=folder.path.parent) as path:
        probe = SweepFolder(Path(path))
        entries = probe.assign([replace(trial, name="one_step", loaded=one_step)])
        try:
            runs = check(entries)
        except UserError:  # the check of the trials reports it, unless the job only cannot be this short
            return 0
        with probe.lock_and_prepare(entries):
            signum = train(probe, entries, runs)
        if entries[0].run.state() is State.FINISHED:
            tuning_metric(read_runs([probe.path], trial.target), one_step.config)
    return signum


def plan(args: Namespace) -> tuple[SweepFolder, list[Combination]]:
    """Return the sweep directory and the run configurations that the command line specifies."""
    worker_overrides = [] if args.workers is None else [f"run.workers={args.workers}"]
    target = None if args.target is None else Target.parse(args.target)
    planned_runs = combinations(args.config, [*args.overrides, *worker_overrides], target, selects=True)
    folder = SweepFolder(args.out or Path("runs", f"{Path(args.config).stem}-sweep"))
    folder.target = planned_runs[0].target
    folder.ignore_changed_files = args.ignore_changed_files
    folder.tuning_failures, folder.verdict = [], []
    return folder, planned_runs


def run_sweep(
    folder: SweepFolder, planned: Sequence[Combination], check: CheckFn, train: TrainFn, dry_run: bool
) -> int:
    """Run the hyperparameter search, if any, then train all runs with the best values found. Return the exit code."""
    selected = tune(folder, planned, check, train, dry_run)
    if isinstance(selected, int):
        return selected
    if not selected:
        if folder.listed_runs():
            print_message(f"the tables in {folder.path} are still those of an earlier command")
        return FAILED
    return train_selected(folder, selected, check, train, dry_run, compare)


def tune(
    folder: SweepFolder, planned: Sequence[Combination], check: CheckFn, train: TrainFn, dry_run: bool
) -> Sequence[Combination] | int:
    """Train the trials, if any. Return the runs with their best values, or the exit code if the sweep ends here."""
    if trials := tuning_trials(planned):
        tuning_folder = folder.trials_folder()
        entries = tuning_folder.assign(trials, folder.ignore_changed_files)
        if runs := check(entries):  # also validate the runs that follow the search, so that errors surface early
            check(folder.assign(planned, ignore_changed_files=True))
        runs_text = f"{pluralize(len(planned), 'run')} with the selected values"
        if dry_run:
            list_runs(tuning_folder, entries)
            print(f"after these trials: {runs_text}")
            return DONE
        folder.create()
        with tuning_folder.lock_and_prepare(entries):
            signum = train(tuning_folder, entries, runs) if runs else 0
            if signum is None:
                print_message(
                    f"these are the trials of tune; when they have ended, run the same command again for {runs_text}"
                )
                return DONE
            update_comparison(tuning_folder.path, plots=False)
            if signum:
                print_message("run the same command again to continue the sweep")
                return 128 + signum
            planned, folder.tuning_failures = apply_best_candidates(planned, read_runs([tuning_folder.path]))
        print_message(_status_line(tuning_folder, entries))
        for failure in folder.tuning_failures:
            print_message(failure)
    return planned


def train_selected(
    folder: SweepFolder,
    planned_runs: Sequence[Combination],
    check_fn: CheckFn,
    train_fn: TrainFn,
    dry_run: bool,
    finish: Callable[[SweepFolder, Sequence[SweepEntry]], int],
) -> int:
    """Train the runs that have no result, and return the exit code of `finish`, which presents them."""
    entries = folder.assign(planned_runs, folder.ignore_changed_files)
    runs = check_fn(entries)
    if dry_run:
        return list_runs(folder, entries)
    finished = [entry for entry in entries if entry.run.state() is State.FINISHED and not entry.run.best_on_test()]
    with folder.lock_and_prepare(entries):
        signum = train_fn(folder, entries, runs) if runs else 0
        if signum is None:
            return DONE
        for entry in () if signum else finished:  # the runs of this command have tested their models themselves
            if problem := add_test_score(entry.loaded.config, entry.run.directory):
                print_message(problem)
        exit_code = finish(folder, entries)
    return 128 + signum if signum else exit_code


def list_runs(folder: SweepFolder, entries: Sequence[SweepEntry]) -> int:
    print(table([(entry.run.name, entry.run.state().value) for entry in entries], left=2))
    print(_status_line(folder, entries))
    return DONE


def compare(folder: SweepFolder, entries: Sequence[SweepEntry]) -> int:
    """Write the sweep's report and print its results table. Return exit code 0 only if every run has finished."""
    print(update_comparison(folder.path))
    outputs = "runs.csv", "curves.csv", "table.tex", LAUNCHABLE_DIR, "report-figures", "report.html"
    files = [folder.path / name for name in outputs]
    print("", _status_line(folder, entries), *filter(Path.exists, files), sep="\n", flush=True)
    states = {entry.run.name: entry.run.state() for entry in entries}
    if old_runs := [run.name for run in folder.runs() if run.name not in states and run.has_begun]:
        print_message(
            f"the comparison leaves out {pluralize(len(old_runs), 'run')} that an earlier sweep command started in this"
            f" directory ({name_list(old_runs)})"
        )
    for state in (State.DIVERGED, State.FAILED):
        if names := [name for name in states if states[name] is state]:
            print_message(f"{state.value}: {name_list(names)}")
    if not all(state.is_final for state in states.values()):
        print_message("run the same command again to continue the sweep")
    return DONE if set(states.values()) == {State.FINISHED} and not folder.tuning_failures else FAILED


def _status_line(folder: SweepFolder, entries: Sequence[SweepEntry]) -> str:
    state_counts = Counter(entry.run.state() for entry in entries)
    states = ", ".join(f"{state_counts[state]} {state.value}" for state in State if state_counts[state])
    return f"{pluralize(len(entries), 'run')} in {folder.path}: {states}"
