"""Writes the tables and the HTML report that compare the runs of a sweep."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from gosgd.launch.experiments.report.file_versions import with_file_versions
from gosgd.launch.experiments.report.page import write_comparison
from gosgd.launch.experiments.report.run_reader import PlannedRun, RunData, read_all, read_sweep_runs
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.report.verdict import ComparisonVerdict
from gosgd.launch.experiments.sweep.folder import LAUNCHABLE_DIR, ListedRun, SweepFolder, is_sweep
from gosgd.launch.experiments.sweep.runs import JOBS_DIR, State, file_lock
from gosgd.trainers.data.summary_line import name_list
from gosgd.trainers.run_files.run_summary import task_metrics


def update_comparison(path: Path, plots: bool = True) -> str:
    """Write the report for the runs of the latest sweep command, and return the comparison table.

    Plots take seconds, so they are drawn only when all runs have ended.
    """
    with file_lock(path / JOBS_DIR / "comparison-lock"):  # SLURM array tasks may finish at the same time
        listed_runs = SweepFolder(path).listed_runs()
        all_runs_ended = not any(entry.run.state() in (State.UNFINISHED, State.PENDING) for entry in listed_runs)
        return write_comparison(read_runs([path]), path, plots=plots and all_runs_ended)


def read_runs(paths: Sequence[Path], target: Target | None = None, ignore_changed_files: bool = False) -> list[RunData]:
    """Read the runs under `paths`. A sweep directory yields the runs of the latest `gosgd sweep`, even failed ones."""
    if len(paths) == 1 and is_sweep(paths[0]):
        folder = SweepFolder(paths[0])
        notes = [*(f"warning: {failure}" for failure in folder.tuning_failures), *_disturbed_trial_notes(folder)]
        listed = folder.listed_runs()
        trials = folder.trials_folder().listed_runs() if any(entry.tuning.values for entry in listed) else []
        runs = read_sweep_runs([_to_planned_run(entry, notes, folder.verdict, trials) for entry in listed])
        if folder.verdict and (verdict := ComparisonVerdict.read(folder.path)):
            predicted = [row.name for row in (*verdict.rows, *verdict.longer_rows) if row.is_timed_by_prediction]
            runs = [_without_bytes(run) if run.variant in predicted else run for run in runs]
        target = target or folder.target
        ignore_changed_files |= folder.ignore_changed_files
    else:  # skip a sweep's folders of configurations, which a shell glob such as DIR/* also matches
        others = [path for path in paths if not (path.name in (JOBS_DIR, LAUNCHABLE_DIR) and is_sweep(path.parent))]
        runs = read_all(others or paths)
    if not ignore_changed_files:
        runs = with_file_versions(runs)
    study = paths[0].resolve().name if len(paths) == 1 and (len(runs) > 1 or is_sweep(paths[0])) else None
    return [replace(run, target=target, study=study) for run in runs]


def _without_bytes(run: RunData) -> RunData:
    """Hide the bytes of a run that stands in for a larger group of workers. The verdict has those of its row."""

    def without(line: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in line.items() if "sent_bytes" not in key and key != "traffic"}

    workers = {rank: list(map(without, lines)) for rank, lines in run.workers.items()}
    return replace(run, summary=without(run.summary), evaluations=list(map(without, run.evaluations)), workers=workers)


def _disturbed_trial_notes(folder: SweepFolder) -> Iterator[str]:
    if not any(entry.tuning.values for entry in folder.listed_runs()):
        return
    trials = [entry.run for entry in folder.trials_folder().listed_runs()]
    if names := [trial.name for trial in trials if trial.directory.stored_summary().get("deviations")]:
        yield f"the tuned values may not be reproducible, because a trial failed or was resumed: {name_list(names)}"


def _trial_scores(run: ListedRun, trials: Sequence[ListedRun]) -> dict[str, float]:
    """Return the mean validation metrics of the trials that have a run's settings and tuned values."""
    settings = {key: value for key, value in run.settings.items() if key != "seed"} | run.tuning.values
    own = (trial for trial in trials if trial.variant == run.variant and settings.items() <= trial.settings.items())
    metrics = [task_metrics(trial.run.directory.stored_summary()) for trial in own]
    names = [name for one in metrics[:1] for name in one if all(isinstance(m.get(name), int | float) for m in metrics)]
    return {name: fmean(one[name] for one in metrics) for name in names}


def _to_planned_run(
    listed_run: ListedRun, notes: Sequence[str], verdict: Sequence[str], trials: Sequence[ListedRun]
) -> PlannedRun:
    state = listed_run.run.state()
    state_override = None if state in (State.FINISHED, State.UNFINISHED) else state.value
    return PlannedRun(
        listed_run.run.directory.path,
        listed_run.config,
        listed_run.settings,
        listed_run.variant,
        state_override,
        listed_run.run.files(),
        listed_run.tuning,
        listed_run.run.best_on_test(),
        notes,
        verdict,
        _trial_scores(listed_run, trials),
    )
