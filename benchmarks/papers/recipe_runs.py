"""Trains the runs of a recipe as a sweep, and measures them.

Beside the run directories, NAME.json contains the settings, the machines and, once the run is complete, its figures.
Runs with figures are not trained again. Nor are those in the results of earlier commands, maybe of another machine,
which contain a checksum of the settings of each run.
"""

import contextlib
import hashlib
import itertools
import json
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.common import report, train_command
from benchmarks.common.command_line import told
from benchmarks.papers import recipe
from benchmarks.papers.measures import MEASURES, WITHOUT_RUN
from benchmarks.papers.recipe import Recipe, Settings, Task
from gosgd.configs.loader import dump_value, validate
from gosgd.configs.yaml_document import parse
from gosgd.launch.experiments.sweep.checks import check_runs
from gosgd.launch.experiments.sweep.combinations import Candidate, Combination, GridSearch, merge_settings
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.experiments.sweep.folder import SweepEntry, SweepFolder
from gosgd.launch.experiments.sweep.runs import State, SweepRun
from gosgd.launch.experiments.sweep.scheduler import Machine, Scheduler
from gosgd.launch.experiments.sweep.tuning import apply_best_candidates, tuning_trials
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.config import RunConfig
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

_TIMED = ("seconds",)
"""Measures of time: their runs are sequential and without checkpoints."""

Row = dict[str, Any]


class MissingDataError(ValueError):
    """Data files are missing or damaged."""


class Workplace:
    """Folders of the runs and of their data.

    Args:
        folder: folder of the recipe and scale.
        root: folder with the files of the data sets.
        backgrounds: natural images for MNIST-M.
        earlier: results of an earlier command.

    Attributes:
        after_each_run: if set, runs train one at a time, which gives each its CPU time, and this is called after each.
    """

    def __init__(self, folder: Path, root: Path, backgrounds: Path | None, earlier: Iterable[Row] = ()) -> None:
        self.folder = folder
        self.after_each_run: Callable[[], None] | None = None
        self._root = root
        self._backgrounds = backgrounds
        self._earlier = {row["checksum"]: row for row in earlier if "checksum" in row}

    def for_trials(self) -> Workplace:
        """The workplace of the sweep's tuning trials, with the same data."""
        return Workplace(SweepFolder(self.folder).trials_folder().path, self._root, self._backgrounds)

    def known(self, task: Task) -> Row | None:
        """Saved record of a run; empty before its start, without `figures` before its end.

        Returns:
            None if the saved run has other settings. A record without settings is assumed to match.
        """
        path = self._file(task)
        row: Row = json.loads(path.read_text()) if path.is_file() else {}
        matches = row.get("settings", task.settings) == task.settings
        if matches and "figures" in row:
            return row
        return self._earlier.get(_checksum(task.settings), row if matches else None)

    def trained(self, task: Task) -> bool:
        """Whether a run is complete."""
        return "figures" in (self.known(task) or {})

    def results(self, tasks: Iterable[Task]) -> list[Row]:
        """Records of the complete runs among the tasks."""
        return [_without_settings(self.known(task) or {}) for task in tasks if self.trained(task)]

    def begin(self, task: Task, machines: list[Row]) -> None:
        """Save the record of a run without figures."""
        about = {"row": task.row, "arm": task.arm, "seed": task.seed, "settings": task.settings}
        if task.candidate:
            about["candidate"] = task.candidate
        self.update(task, about | {"machines": machines})

    def update(self, task: Task, entries: Row) -> None:
        """Add entries to the record of a run."""
        self.keep(task, (self.known(task) or {}) | entries)

    def keep(self, task: Task, row: Row) -> None:
        """Save the record of a run."""
        write_atomically(self._file(task), lambda path: path.write_text(json.dumps(row) + "\n"))

    def _file(self, task: Task) -> Path:
        return self.folder / f"{task.name}.json"

    def located(self, task: Task, measure: str) -> Settings:
        """Settings of a task with the paths of its data, and without checkpoints if it measures time.

        Raises:
            UserError: files are missing.
        """
        name = task.settings["data"]["name"]
        found: Settings = {}
        if name in ("table", "text"):
            path = task.settings["data"].get("path")
            found = {"path": str((self._root / path).resolve())} if path else {}
        elif name == "image_folder":
            found = self._located_images(task.settings["data"])
        elif name != "digits":
            found = {"root": str(self._root.resolve())}
        if name == "mnist_m":
            found["backgrounds"] = str((self._backgrounds or self._root / "backgrounds.npz").resolve())
        timed = {"run": {"checkpoint_every": 0}} if measure in _TIMED else {}
        model = task.settings["model"]
        if model["name"] == "pretrained" and (self._root / model["path"]).is_dir():
            model = model | {"path": str((self._root / model["path"]).resolve())}
        return merge_settings(task.settings, {"data": found, "model": model, **timed})

    def _located_images(self, data: Settings) -> Settings:
        """Without the file of labels, the held-out images must have been sorted into folders, as is common."""
        root, test_root = ((self._root / data[key]).resolve() for key in ("root", "test_root"))
        labels = data["test_labels"] if (root / data["test_labels"]).is_file() else None
        return {"root": str(root), "test_root": str(test_root), "test_labels": labels}


def _checksum(settings: Settings) -> str:
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()[:16]


def _machine(folder: Path) -> Row:
    """Machine of a run that this module did not start, as `report.machine` but without its load."""
    found = json.loads((folder / "env.json").read_text())
    torch = found["packages"]["torch"]
    return {"cpu": found["machine"], "cpus": found["cpus"], "torch": torch, "started": found["started"]}


def run_recipe(wanted: Recipe, scale: str, place: Workplace, fork_server: ForkServer | None) -> list[Row]:
    """Like `run` for all runs of a recipe; of a tuned one, only for the selected arm of each row."""
    every = list(recipe.tasks(wanted, scale))
    if wanted.tuned and fork_server is not None:
        # A row that has all seeds of an arm keeps its result, because its trials may be on another machine.
        incomplete = {(task.row, task.arm) for task in every if not place.trained(task)}
        arms = recipe.best_arms(wanted, place.results(task for task in every if (task.row, task.arm) not in incomplete))
        if untuned := [task for task in every if task.seed == 0 and task.row not in arms]:
            arms |= _tune(untuned, wanted.measure, place.for_trials(), fork_server)
        every = [task for task in every if task.arm == arms[task.row]]
    return with_search(wanted, scale, every, lambda tasks: run(tasks, wanted.measure, place, fork_server))


def _tune(tasks: list[Task], measure: str, place: Workplace, fork_server: ForkServer) -> dict[str, str]:
    """Return the arm that a sweep's grid search selects for each row. The tasks must be ordered by row."""
    trials = [task.with_change(recipe.VALIDATION) for task in tasks]
    searches = []
    for row, own in itertools.groupby(trials, lambda task: task.row):
        candidates = [Candidate({"arm": task.arm}, [_combination(task, measure, place)]) for task in own]
        configs = [candidate.trials[0].loaded for candidate in candidates]
        searches.append(Combination(row, configs[0], search=GridSearch(row, candidates), alternatives=configs))
    _train(trials, SweepFolder(place.folder).assign(tuning_trials(searches)), measure, place, fork_server)
    selected, failures = apply_best_candidates(searches, read_runs([place.folder]))
    if failures:
        raise RuntimeError("; ".join(failures))
    return {one.name: one.tuning.values["arm"] for one in selected}


def stored(wanted: Recipe, scale: str, place: Workplace) -> list[Row]:
    """Records of the complete runs of a recipe. This only reads, so another command may be training meanwhile."""
    return with_search(wanted, scale, list(recipe.tasks(wanted, scale)), place.results)


def with_search(wanted: Recipe, scale: str, tasks: list[Task], results: Callable[[list[Task]], list[Row]]) -> list[Row]:
    """Return the records of the searches that the tasks need, and of the tasks with the selected hyperparameters.

    A sweep's `tune` needs the run directories of its trials. This selects from their records, which docs/results keeps.

    Args:
        results: returns the records of the complete runs among some tasks, and may train them first.

    Raises:
        RuntimeError: all candidates of an arm have diverged.
    """
    if wanted.search is None:
        return results(tasks)
    control = wanted.control or ""
    records: list[Row] = []
    selected: dict[tuple[str, str], Settings] = {}
    for row, arm in dict.fromkeys((task.row, arm) for task in tasks for arm in (control, task.arm)):
        if arm != control and (row, control) not in selected:
            continue
        inherited = selected.get((row, control), {})
        candidates = recipe.candidates(wanted, scale, row, arm, inherited)
        complete = results(candidates)
        records += complete
        if len(complete) == len(candidates):
            if (best := recipe.best_candidate(wanted, complete)) is None:
                raise RuntimeError(f"all candidates of {arm} have diverged")
            selected[row, arm] = merge_settings(inherited, wanted.search.candidates[arm][best])
    ready = [task.with_change(selected[task.row, task.arm]) for task in tasks if (task.row, task.arm) in selected]
    return records + results(ready)


def run(tasks: Iterable[Task], measure: str, place: Workplace, fork_server: ForkServer | None) -> list[Row]:
    """Train and measure the tasks without figures, and return the records of all tasks.

    Args:
        fork_server: starts the runs. With None nothing starts, and only complete runs are returned.

    Raises:
        MissingDataError: data files are missing or damaged.
        RuntimeError: a run failed.
        SystemExit: a signal has interrupted the runs.
    """
    wanted = list(tasks)
    unmeasured = [task for task in wanted if not place.trained(task)]
    for together in [[task] for task in unmeasured] if place.after_each_run else [unmeasured]:
        if measure not in WITHOUT_RUN:
            _train_and_measure(together, measure, place, fork_server)
        elif fork_server is not None:
            _compute(together, measure, place)
        if place.after_each_run:
            place.after_each_run()
    if fork_server is not None and (failed := [task.name for task in wanted if not place.trained(task)]):
        raise RuntimeError(f"no result for {', '.join(failed)}")
    return place.results(wanted)


def cpu_seconds() -> float:
    """CPU time of this process and of its descendants that have ended."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


@contextlib.contextmanager
def _adding_cpu_time(task: Task, place: Workplace) -> Iterator[None]:
    """Add the CPU time of the block to the record of a run, even if the run is interrupted."""
    began = cpu_seconds()
    try:
        yield
    finally:
        if row := place.known(task):
            place.update(task, {"cpu_seconds": round(row.get("cpu_seconds", 0) + cpu_seconds() - began, 1)})


def _compute(tasks: list[Task], measure: str, place: Workplace) -> None:
    for task in tasks:
        report.progress(f"{task.name}: starts")
        place.begin(task, [report.machine()])
        with _adding_cpu_time(task, place):
            figures = WITHOUT_RUN[measure](task)
        place.update(task, {"figures": figures})


def _train_and_measure(tasks: list[Task], measure: str, place: Workplace, fork_server: ForkServer | None) -> None:
    entries = SweepFolder(place.folder).assign([_combination(task, measure, place) for task in tasks])
    if fork_server is not None and entries:
        with _adding_cpu_time(tasks[0], place) if len(tasks) == 1 else contextlib.nullcontext():
            _train(tasks, entries, measure, place, fork_server)
    for task, entry in zip(tasks, entries, strict=True):
        if entry.run.state().is_final:
            _measure(task, entry.run, measure, place)


def _without_settings(row: Row) -> Row:
    """The record of a run with a checksum in place of its settings."""
    if "settings" not in row:
        return row
    return {key: value for key, value in row.items() if key != "settings"} | {"checksum": _checksum(row["settings"])}


def _combination(task: Task, measure: str, place: Workplace) -> Combination:
    thesis_sampling = {"train": {"sampling": "independent"}}  # with which the stored results were measured
    text = dump_value(merge_settings(thesis_sampling, place.located(task, measure)))
    document = parse(text, lambda line: place.folder.name)
    return Combination(task.name, validate(place.folder, text, document, RunConfig))


def _train(
    tasks: list[Task], entries: list[SweepEntry], measure: str, place: Workplace, fork_server: ForkServer
) -> None:
    machine = Machine.detect()
    try:
        runs = check_runs(entries, len(machine.gpus))
    except UserError as error:
        cause = error
        while isinstance(cause.__cause__, UserError):
            cause = cause.__cause__
        raise MissingDataError(told(cause)) from None
    # The curves of several workers are also drawn over the time, which another run would disturb.
    is_timed = measure in _TIMED or any(task.workers > 1 for task in tasks)
    with SweepFolder(place.folder).lock_and_prepare(entries):
        for task, entry in zip(tasks, entries, strict=True):
            if not entry.run.state().is_final:
                earlier = (place.known(task) or {}).get("machines", []) if entry.run.has_begun else []
                place.begin(task, [*earlier, report.machine()])
        if interrupted := Scheduler(fork_server, machine, 1 if is_timed else None).train(runs, len(entries)):
            raise SystemExit(128 + interrupted)


def _measure(task: Task, trained: SweepRun, measure: str, place: Workplace) -> None:
    folder = trained.directory.path
    if not place.known(task):
        place.begin(task, [_machine(folder)])
    if task.candidate and trained.state() is State.DIVERGED:
        place.update(task, {"figures": None})
        return
    summary = train_command.summary(folder)
    result = {"steps": summary["steps"], "figures": MEASURES[measure](folder, summary, task)}
    if task.also:
        result["also"] = {name: MEASURES[name](folder, summary, task) for name in task.also}
    place.update(task, result)
