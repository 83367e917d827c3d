"""Writes the rows of a comparison as the variants of a sweep file, and trains them with that sweep."""

import copy
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from gosgd.configs.loader import LoadedConfig, dump_settings, with_values
from gosgd.configs.secret_store import conceal, write_config
from gosgd.launch.errors import DONE
from gosgd.launch.experiments.compare.grid import Grid
from gosgd.launch.experiments.report.run_reader import RunData, Tuning
from gosgd.launch.experiments.sweep import command
from gosgd.launch.experiments.sweep.checks import CheckedRun, check_runs
from gosgd.launch.experiments.sweep.combinations import Combination, Settings, combinations
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.experiments.sweep.folder import SweepEntry, SweepFolder
from gosgd.launch.experiments.sweep.progress import work_of
from gosgd.launch.experiments.sweep.runs import State
from gosgd.launch.experiments.sweep.scheduler import Scheduler
from gosgd.launch.jobs.file_digests import file_digests
from gosgd.launch.jobs.load_config import loop_leaves_split_open
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.summary_line import name_list
from gosgd.utils.errors import UserError, one_line

_HEADER = "# gosgd compare overwrites this file. To change the study, edit a copy and run it with gosgd sweep.\n"
DIVERGED = "diverged"
_TRIAL_SEED_OFFSET = 100  # beyond the seeds of the final runs
_MAX_EXTENSIONS = 6
_PRESENT_RULES_SINCE = 14  # a version of the run directory


def check_own_files(path: Path) -> None:
    """Raise `UserError` if a comparison would overwrite files that no comparison has written."""
    study = path / "study.yaml"
    if study.is_file() and study.read_bytes().startswith(_HEADER.encode()):
        return
    for name in ("study.yaml", "best.yaml", "verdict.json"):
        if (path / name).exists():
            raise UserError(f"--out: got {path}, which has its own {name}; expected a new directory")


def _explicit_split(run: RunConfig) -> Settings:
    """Return the split that scores a job, without which `gosgd sweep` would rank the variants on validation data."""
    if run.train.monitor is not None:
        return {}
    if run.loop is None:
        return {"data.held_out": run.data.held_out or "test"}
    return {"loop.held_out": "test"} if loop_leaves_split_open(run) else {}


def _without_needless_trials(combination: Combination) -> Combination:
    """Skip the trials of a grid with one point. Unlike a sweep, a comparison does not rank its rows by them."""
    if combination.search is None or len(combination.search.candidates) > 1:
        return combination
    return replace(combination, search=None, tuning=Tuning(combination.search.candidates[0].values))


class Outcome(NamedTuple):
    """A variant's runs, one per seed. `problem` says why it has no result; a retry may help only if it `has_failed`."""

    runs: Sequence[RunData] = ()
    entries: Sequence[SweepEntry] = ()
    problem: str = ""
    has_failed: bool = False


class StudyInterrupted(SystemExit):
    """A signal has stopped the runs. `outcomes` has the variants of the current stage that had finished."""

    def __init__(self, exit_code: int, entries: Sequence[SweepEntry] = ()) -> None:
        super().__init__(exit_code)
        self.entries = entries
        self.outcomes: dict[str, Outcome] = {}


@dataclass
class Study:
    """A sweep whose variants are added one stage after another. The sweep reuses the runs that it already has.

    Attributes:
        later_work: the most `work_of` the stages that may follow, for the remaining time.
        split: the settings that make all variants evaluate on validation data, if the job has any.
        grids: the `tune` section of each variant that has its own.
        digests: those of the user's code and data files, which all runs must share.
        can_divide_batches: False once a trial has shown that the job cannot run with `balanced_sync`.
    """

    job: LoadedConfig[RunConfig]
    folder: SweepFolder
    scheduler: Scheduler
    gpus: int
    seeds: int = 1
    grid: Grid = field(default_factory=lambda: Grid({}))
    later_work: float = 0
    split: Settings = field(default_factory=dict)
    printed_lines: set[str] = field(default_factory=set)
    variants: dict[str, Settings] = field(default_factory=dict)
    grids: dict[str, dict[str, list[Any]]] = field(default_factory=dict)
    digests: dict[str, str] = field(default_factory=dict)
    can_divide_batches: bool = True

    def began_before(self, version: int) -> bool:
        """Return whether the comparison has runs that are older than this version of the run directory."""
        return any(run.has_begun and run.directory.first_version() < version for run in self.folder.runs())

    @property
    def has_earlier_runs(self) -> bool:
        """Whether the comparison began before it chose an optimizer and named its held-out split."""
        return self.began_before(_PRESENT_RULES_SINCE)

    def train(self, variants: dict[str, Settings]) -> dict[str, Outcome]:
        """Add or replace variants, and tune and train them. Those that the sweep would reject are not added."""
        rejected = {name: reason for name, one in variants.items() if (reason := self._why_not(name, self.split | one))}
        names = [name for name in variants if name not in rejected]
        try:
            outcomes = self._outcomes(names, self.run(names) if names else [])
        except StudyInterrupted as stop:
            stop.outcomes = {name: one for name, one in self._outcomes(names, stop.entries).items() if one.runs}
            raise
        outcomes |= {name: Outcome(problem=f"cannot run: {reason}") for name, reason in rejected.items()}
        return {name: outcomes[name] for name in variants}

    def _outcomes(self, names: Sequence[str], entries: Sequence[SweepEntry]) -> dict[str, Outcome]:
        runs = read_runs([self.folder.path]) if entries else []
        outcomes = {}
        for name in names:
            own = [entry for entry in entries if entry.combination.variant == name]
            failed = next((entry.run for entry in own if not entry.run.state().is_final), None)
            if not own:
                failure = f"has no tuned values: {'; '.join(self.folder.tuning_failures)}"
                outcomes[name] = Outcome(problem=failure, has_failed=True)
            elif failed:
                outcomes[name] = Outcome(problem=f"failed: {one_line(failed.reason())}", has_failed=True)
            elif any(entry.run.state() is State.DIVERGED for entry in own):
                outcomes[name] = Outcome(problem=DIVERGED)
            else:
                outcomes[name] = Outcome([run for run in runs if run.variant == name], own)
        return outcomes

    def pilot(self, name: str, settings: Settings, tuned: Settings) -> Outcome:
        """Train a variant's first seed with given values, without adding it. `train` reuses the run if they win."""
        grids = {name: {key: [value] for key, value in tuned.items()}} if tuned else {}
        return replace(self, seeds=1, variants={}, grids=grids).train({name: settings})[name]

    def run(self, names: Sequence[str]) -> Sequence[SweepEntry]:
        """Tune and train some variants, which become the runs that the sweep's report shows."""
        self._check_files(file_digests(self.job.config, self.folder.path))
        selected = self._tune(names)
        entries: list[SweepEntry] = []

        def collect(_: SweepFolder, trained: Sequence[SweepEntry]) -> int:
            entries.extend(trained)
            return DONE

        if exit_code := command.train_selected(self.folder, selected, self._check, self._train, False, collect):
            raise StudyInterrupted(exit_code, entries)
        return entries

    def narrow_grid(self, name: str, earlier: Outcome) -> None:
        """Let a variant start with the neighbours of an earlier one's best values, where the grid can grow again."""
        for run in earlier.runs[:1]:
            for key in self.grid.open_keys:
                if len(values := sorted(self._values(str(run.variant), key))) > 1:  # or that row has its own value
                    best = values.index(run.tuning.values[key])
                    self.grids.setdefault(name, {})[key] = values[max(0, best - 1) : best + 2]

    def _tune(self, names: Sequence[str]) -> Sequence[Combination]:
        selected: Sequence[Combination] = []
        for extensions in range(_MAX_EXTENSIONS + 1):
            self.folder.tuning_failures = []
            tuned = command.tune(self.folder, self._plan(names), self._check, self._train, dry_run=False)
            if isinstance(tuned, int):
                raise StudyInterrupted(tuned)
            selected = tuned
            if extensions == _MAX_EXTENSIONS or not self._extend_grids(selected):
                break
        return selected

    def _values(self, name: str, key: str) -> list[Any]:
        return (self.grid.values | self.grids.get(name, {}))[key]

    def _extend_grids(self, selected: Sequence[Combination]) -> bool:
        """Continue each open grid geometrically beyond a best value at its edge. Return whether any has grown."""
        has_grown = False
        for name, tuning in {str(combo.variant): combo.tuning for combo in selected}.items():
            for key in set(tuning.edges) & set(self.grid.open_keys):
                values, best = self._values(name, key), tuning.values[key]
                neighbour = min((value for value in values if value != best), key=lambda value: abs(value - best))
                beyond = best * best / neighbour
                beyond = round(beyond) if all(type(value) is int for value in values) else float(f"{beyond:.6g}")
                if beyond not in values:
                    self.grids.setdefault(name, {})[key], has_grown = sorted([*values, beyond]), True
        return has_grown

    def _why_not(self, name: str, settings: Settings) -> str:
        if not self.can_divide_batches and settings.get("exchange", {}).get("method") == "balanced_sync":
            return "with `loop`, it needs worker.micro_batches(), and a data set with random access in worker.batches"
        self.variants[name] = settings
        try:
            self._check(self.folder.assign([Combination(name, with_values(self.job, settings))], True))
        except UserError as error:
            del self.variants[name]
            return one_line(str(error)).removeprefix(f"run {name}: ")
        return ""

    def _plan(self, names: Sequence[str]) -> list[Combination]:
        study, seed = copy.deepcopy(self.job.document.data), self.job.config.seed
        del study["exchange"]  # or a variant with the same method would inherit its options
        study["run"].pop("dir", None)
        if self.grid.values:
            study["tune"] = {"seed": [(seed + _TRIAL_SEED_OFFSET) % 2**31], **self.grid.values}
        elif not self.split and not self.has_earlier_runs:
            study |= _explicit_split(self.job.config)
        study["sweep"] = {"seed": [seed + index for index in range(self.seeds)]}
        study["variants"] = {
            name: settings | ({"tune": self.grids[name]} if name in self.grids else {})
            for name, settings in self.variants.items()
        }
        self.folder.create()
        write_config(file := self.folder.path / "study.yaml", _HEADER + dump_settings(conceal(study), compact=True))
        return [_without_needless_trials(combo) for combo in combinations(str(file), []) if combo.variant in names]

    def _check(self, entries: Sequence[SweepEntry]) -> list[CheckedRun]:
        return check_runs(entries, self.gpus, printed_lines=self.printed_lines)

    def _check_files(self, digests: dict[str, str]) -> None:
        """Raise `UserError` if a file differs from the one with which the comparison began."""
        changed = [name for name, digest in digests.items() if self.digests.setdefault(name, digest) != digest]
        if changed and not self.folder.ignore_changed_files:
            raise UserError(
                f"got a change of {name_list(changed)} during the comparison, expected the same code and data for all"
                " rows; run the same command again to compare the new version"
            )

    def _train(self, folder: SweepFolder, entries: Sequence[SweepEntry], runs: Sequence[CheckedRun]) -> int:
        later_work = self.later_work
        if folder is not self.folder:  # the tuning trials, after which each variant trains with its seeds
            works = {entry.combination.variant: work_of(entry.loaded.config) for entry in entries}
            later_work += self.seeds * sum(works.values())
        stop_signal = self.scheduler.train(runs, len(entries), later_work)
        for checked in runs:  # an edit may have been undone since
            self._check_files(checked.run.files())
        return stop_signal
