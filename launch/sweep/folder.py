"""The folder of a sweep, in which runs are found by their configuration and never by their name.

sweep.json                        the format version, and the last command's runs, swept keys and report options
NAME/                             a run directory
jobs/NAME.yaml  jobs/NAME.log     its configuration, and the output of its attempts
jobs/NAME.json                    the failure of the last attempt, and the test metrics of a best model
*.csv  table.tex  report*         the comparison
tuning/                           the trials of `tune`, as a sweep of their own
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from gosgd.configs.loader import LoadedConfig, dump
from gosgd.launch.errors import print_message
from gosgd.launch.jobs.file_digests import file_digests
from gosgd.launch.jobs.job_definition import with_directory
from gosgd.launch.jobs.resources import with_periodic_checkpoints
from gosgd.launch.report.run_reader import FIGURES, Tuning
from gosgd.launch.report.target import Target
from gosgd.launch.sweep.combinations import Combination, Settings
from gosgd.launch.sweep.evaluations import with_learning_curves
from gosgd.launch.sweep.runs import JOBS, SweepRun, identity, locked, write_text
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.summary_line import counted, listed
from gosgd.trainers.run_files.run_directory import RESOLVED, RunDirectory, read_object
from gosgd.utils import format_versions
from gosgd.utils.atomic_files import private_folder, to_json
from gosgd.utils.errors import ConfigError, UserError
from gosgd.utils.format_versions import SWEEP

_INDEX = "sweep.json"
_TRIALS = "tuning"
_COMPARISON = ("runs.csv", "groups.csv", "curves.csv", "table.tex", "report.html", f"report{FIGURES}")
_RESERVED = (_INDEX, JOBS, RESOLVED, _TRIALS, *_COMPARISON, "slurm.sh")


class SweepEntry(NamedTuple):
    """A combination with its run.

    Attributes:
        loaded: the configuration with its run directory and its checkpoints.
    """

    combination: Combination
    run: SweepRun
    loaded: LoadedConfig[RunConfig]


class ListedRun(NamedTuple):
    """A run as `sweep.json` lists it."""

    run: SweepRun
    config: Settings
    settings: Settings
    variant: str | None
    tuning: Tuning


class SweepFolder:
    """The runs of all commands that have used a folder.

    Attributes:
        target, ignore_changed_files: the options of the last command, until a new command sets its own.
        tuning_failures: why the last command has left out variants.

    Raises:
        UserError: the folder has other files that a sweep would replace, or a later release wrote it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._index = path / _INDEX
        if path.exists() and not path.is_dir():
            raise UserError(f"--out: got {path}, which is a file; expected a directory")
        # The lock comes before the list of the runs.
        is_ours = is_sweep(path) or any((folder / JOBS / "lock").exists() for folder in (path, path / _TRIALS))
        if not is_ours and (taken := [name for name in _RESERVED if (path / name).exists()]):
            raise UserError(
                f"--out: got {path}, which already contains {taken[0]} but is not a sweep directory; expected a new"
                " directory"
            )
        stored = read_object(self._index)
        self.target = Target.parse(stored["target"]) if stored.get("target") else None
        self.ignore_changed_files = bool(stored.get("ignore_changed_files"))
        self.tuning_failures: list[str] = stored.get("tuning_failures", [])

    def of_trials(self) -> SweepFolder:
        """Return the folder for the trials of `tune`, with the options of this one."""
        trials = SweepFolder(self.path / _TRIALS)
        trials.target, trials.ignore_changed_files = self.target, self.ignore_changed_files
        return trials

    def create(self) -> None:
        """Create the folder, or raise a `UserError` if it belongs to another user."""
        RunDirectory(private_folder(self.path)).check_owner()

    def runs(self) -> list[SweepRun]:
        """Return all runs, including those of earlier commands."""
        names = {path.parent.name for path in self.path.glob(f"*/{RESOLVED}")}
        names |= {path.stem for path in self.path.glob(f"{JOBS}/*.yaml")}
        return [SweepRun(self.path, name) for name in sorted(names)]

    def assign(self, combinations: Sequence[Combination], ignore_changed_files: bool = False) -> list[SweepEntry]:
        """Give each combination the run that has its configuration, or else a new one. Nothing is written."""
        stored = self._runs_by_identity()
        # Before format 3 there was no default for `run.eval_every`. Such a sweep continues as it began.
        as_given = (with_periodic_checkpoints(one.loaded.config) for one in combinations if one.lacks_eval_every)
        if not any(identity(config) in stored for config in as_given):
            combinations = with_learning_curves(combinations)
        taken = {*_RESERVED, *(run.name for run in self.runs()), *(path.name for path in self.path.glob("*"))}
        entries = []
        outdated: list[list[str]] = []
        for combination in combinations:
            config = with_periodic_checkpoints(combination.loaded.config)
            candidates = stored.setdefault(identity(config), [])
            digests = file_digests(config, self.path) if candidates else {}
            usable = [run for run in candidates if not run.changed_files(digests)]
            if ignore_changed_files:
                usable += reversed(candidates)
            if usable:
                run = max(usable, key=lambda run: (run.state().is_final, run.has_begun))
            else:
                if candidates:
                    outdated.append(candidates[-1].changed_files(digests))
                run = SweepRun(self.path, _free_name(combination.name, taken))
                taken.add(run.name)
                candidates.append(run)
            config = with_directory(config, str(run.directory.path.absolute()))
            entries.append(SweepEntry(combination, run, dataclasses.replace(combination.loaded, config=config)))
        if outdated:
            print_message(
                f"{counted(len(outdated), 'run')} must train again after a change of"
                f" {listed(sorted(set().union(*outdated)))}; if the change does not affect the results, pass"
                " --ignore-changed-files"
            )
        return entries

    def _runs_by_identity(self) -> dict[str, list[SweepRun]]:
        found: dict[str, list[SweepRun]] = {}
        for run in self.runs():
            try:
                if not run.may_have_changed_midway():
                    found.setdefault(identity(run.config()), []).append(run)
            except ConfigError as error:
                print_message(f"warning: cannot reuse the earlier run {run.name}: {error}")
        return found

    @contextlib.contextmanager
    def prepared(self, entries: Sequence[SweepEntry]) -> Iterator[None]:
        """Write the configurations and the list of the runs, and keep other sweeps out until the end of the block.

        Raises:
            UserError: another sweep uses the folder, or it belongs to another user.
        """
        self.create()
        with locked(private_folder(self.path / JOBS) / "lock", wait=False) as is_ours:
            if not is_ours or any(map(_has_lost_its_name, entries)):
                raise UserError(
                    f"--out: got {self.path}, which another sweep is using; use a different directory, or wait for"
                    " that sweep to end"
                )
            for entry in entries:
                if not entry.run.state().is_final:
                    write_text(entry.run.job_file, dump(entry.loaded.config))
            index = {
                format_versions.KEY: SWEEP.version,
                "target": self.target and str(self.target),
                "ignore_changed_files": self.ignore_changed_files,
                "tuning_failures": self.tuning_failures,
                "runs": list(map(_listing, entries)),
            }
            write_text(self._index, to_json(index, indent=1) + "\n")
            yield

    def listed_runs(self) -> list[ListedRun]:
        """Return the runs of the last command."""
        return [
            ListedRun(
                SweepRun(self.path, run["name"]),
                run["config"],
                run["settings"],
                run["variant"],
                Tuning(**run.get("tuning", {})),
            )
            for run in read_object(self._index).get("runs", [])
        ]


def is_sweep(path: Path) -> bool:
    """Return whether a sweep has listed its runs in a folder.

    Raises:
        NewerFormatError: a later release wrote it.
    """
    return SWEEP.check_object(path / _INDEX, read_object(path / _INDEX)) is not None


def _free_name(name: str, taken: set[str]) -> str:
    numbered = (f"{name}_v{number}" for number in itertools.count(2))
    return next(one for one in itertools.chain([name], numbered) if one not in taken)


def _has_lost_its_name(entry: SweepEntry) -> bool:
    """Return whether another command has used the name of a new run while this one checked its configurations."""
    return entry.run.job_file.exists() and identity(entry.run.config()) != identity(entry.loaded.config)


def _listing(entry: SweepEntry) -> Settings:
    return {
        "name": entry.run.name,
        "variant": entry.combination.variant,
        "settings": entry.combination.settings,
        "tuning": dataclasses.asdict(entry.combination.tuning),
        "config": with_directory(entry.combination.loaded.config, None).model_dump(mode="json"),
    }
