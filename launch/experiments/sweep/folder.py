"""The output directory of a sweep. A repeated sweep reuses existing runs whose configuration is identical.

sweep.json                        the list of runs and the settings of the latest `gosgd sweep` command
NAME/                             the metrics and checkpoints of the run NAME
jobs/NAME.yaml  jobs/NAME.log     that run's configuration and console output
jobs/NAME.json                    that run's last error
launchable/NAME.yaml              that run as a job for a real cluster
*.csv  table.tex  report*         tables and plots that compare the runs
tuning/                           the runs of the hyperparameter search, in the same layout
"""

import contextlib
import dataclasses
import itertools
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from gosgd.configs.loader import LoadedConfig, dump, dump_settings, with_values
from gosgd.configs.secret_store import conceal, write_config
from gosgd.launch.errors import print_message
from gosgd.launch.experiments.report.run_reader import FIGURES_DIR_SUFFIX, Tuning
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.sweep.combinations import Combination, Settings
from gosgd.launch.experiments.sweep.earlier_defaults import with_earlier_defaults
from gosgd.launch.experiments.sweep.evaluations import with_default_eval_interval
from gosgd.launch.experiments.sweep.runs import ANY_RUN_DIR, JOBS_DIR, SweepRun, config_key, file_lock, write_text
from gosgd.launch.jobs.file_digests import file_digests
from gosgd.launch.jobs.job_definition import with_run_dir
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.summary_line import name_list, pluralize
from gosgd.trainers.run_files.run_directory import RESOLVED_CONFIG_FILE, RunDirectory, read_json_object
from gosgd.utils import format_versions
from gosgd.utils.atomic_files import make_private_dir, to_json
from gosgd.utils.errors import ConfigError, UserError
from gosgd.utils.format_versions import SWEEP
from gosgd.utils.secret_options import mask_secrets

_INDEX_FILE = "sweep.json"
_TRIALS_DIR = "tuning"
LAUNCHABLE_DIR = "launchable"
_REPORT_FILES = ("runs.csv", "groups.csv", "curves.csv", "table.tex", "report.html", f"report{FIGURES_DIR_SUFFIX}")
_RESERVED_NAMES = (_INDEX_FILE, JOBS_DIR, RESOLVED_CONFIG_FILE, _TRIALS_DIR, LAUNCHABLE_DIR, *_REPORT_FILES, "slurm.sh")


class SweepEntry(NamedTuple):
    """A run configuration of the sweep, together with the run directory assigned to it."""

    combination: Combination
    run: SweepRun
    loaded: LoadedConfig[RunConfig]  # the configuration with `run.dir` filled in


class ListedRun(NamedTuple):
    """An entry of the run list in `sweep.json`."""

    run: SweepRun
    config: Settings
    settings: Settings
    variant: str | None
    tuning: Tuning


class SweepFolder:
    """A sweep's output directory, which accumulates runs across invocations of `gosgd sweep`.

    Attributes:
        target: a metric goal such as accuracy=0.9. The report shows how long each run takes to reach it.
        ignore_changed_files: whether to reuse and average runs even if the user's code or data has changed.
        tuning_failures: an error message for each hyperparameter search that produced no result.
        verdict: the answer of `gosgd compare`, with which the report opens.

    Raises:
        UserError: the sweep would overwrite unrelated files, or a newer gosgd version wrote the directory.
    """

    def __init__(self, path: Path) -> None:
        self._reuse_keys: dict[tuple[object, ...], str | None] = {}
        self.path = path
        self._index_path = path / _INDEX_FILE
        if path.exists() and not path.is_dir():
            raise UserError(f"--out: got {path}, which is a file; expected a directory")
        # The lock file is created before sweep.json, so it also identifies a sweep directory.
        is_sweep_dir = is_sweep(path) or any(
            (folder / JOBS_DIR / "lock").exists() for folder in (path, path / _TRIALS_DIR)
        )
        if not is_sweep_dir and (conflicts := [name for name in _RESERVED_NAMES if (path / name).exists()]):
            raise UserError(
                f"--out: got {path}, which already contains {conflicts[0]} but is not a sweep directory; expected a new"
                " directory"
            )
        saved_index = read_json_object(self._index_path)
        # Earlier releases stored targets such as accuracy>=93.
        self.target = Target.parse(saved_index["target"], check_range=False) if saved_index.get("target") else None
        self.ignore_changed_files = bool(saved_index.get("ignore_changed_files"))
        self.tuning_failures: list[str] = saved_index.get("tuning_failures", [])
        self.verdict: list[str] = saved_index.get("verdict", [])

    def trials_folder(self) -> SweepFolder:
        """Return the nested sweep directory that holds the runs of the hyperparameter search."""
        trials_dir = SweepFolder(self.path / _TRIALS_DIR)
        trials_dir.target, trials_dir.ignore_changed_files = self.target, self.ignore_changed_files
        return trials_dir

    def create(self) -> None:
        """Create the folder, or raise a `UserError` if it belongs to another user."""
        RunDirectory(make_private_dir(self.path)).check_owner()

    def runs(self) -> list[SweepRun]:
        """Return all runs in the directory, including runs from earlier invocations."""
        names = {path.parent.name for path in self.path.glob(f"*/{RESOLVED_CONFIG_FILE}")}
        names |= {path.stem for path in self.path.glob(f"{JOBS_DIR}/*.yaml")}
        return [SweepRun(self.path, name) for name in sorted(names)]

    def assign(self, combinations: Sequence[Combination], ignore_changed_files: bool = False) -> list[SweepEntry]:
        """Choose a run directory for each configuration, reusing that of an identical earlier run. Writes no files."""
        existing_runs = self._runs_by_config()
        stored_keys = frozenset(existing_runs)
        stored_intervals = {json.loads(key)["run"]["checkpoint_every"] for key in stored_keys}

        def with_stored_interval(loaded: LoadedConfig[RunConfig]) -> LoadedConfig[RunConfig]:
            """Let `checkpoint_every: auto` match a stored run with an interval in steps, which was the default."""
            config = loaded.config
            if config.run.checkpoint_every == "auto" and config_key(config) not in stored_keys:
                for interval in sorted(stored_intervals - {"auto", 0}):
                    run_options = config.run.model_copy(update={"checkpoint_every": interval})
                    if config_key(config.model_copy(update={"run": run_options})) in stored_keys:
                        return with_values(loaded, {"run.checkpoint_every": interval})
            return loaded

        combinations = [
            dataclasses.replace(combo, loaded=with_values(combo.loaded, {"run.dir": ANY_RUN_DIR}))
            for combo in combinations
        ]
        combinations = [
            dataclasses.replace(combo, loaded=with_values(combo.loaded, combo.defaults)) if combo.defaults else combo
            for combo in with_earlier_defaults(combinations, existing_runs)
        ]
        # Sweeps from older gosgd versions have no default evaluation interval. Do not add one when continuing such a
        # sweep, or the configurations would no longer match and all runs would be trained again.
        legacy_configs = (with_stored_interval(combo.loaded).config for combo in combinations if combo.lacks_eval_every)
        if not any(config_key(config) in existing_runs for config in legacy_configs):
            combinations = with_default_eval_interval(combinations)
        used_names = {
            *_RESERVED_NAMES,
            *(run.name for run in self.runs()),
            *(path.name for path in self.path.glob("*")),
        }
        entries = []
        changed_files: list[list[str]] = []
        for combination in combinations:
            loaded = with_stored_interval(combination.loaded)
            config = loaded.config
            candidates = existing_runs.setdefault(config_key(config), [])
            digests = file_digests(config, self.path) if candidates else {}
            reusable_runs = [run for run in candidates if not run.changed_files(digests)]
            if ignore_changed_files:
                reusable_runs += reversed(candidates)
            if reusable_runs:
                run = max(reusable_runs, key=lambda run: (run.state().is_final, run.has_begun))
            else:
                if candidates:
                    changed_files.append(candidates[-1].changed_files(digests))
                run = SweepRun(self.path, _unique_name(combination.name, used_names))
                used_names.add(run.name)
                candidates.append(run)
            loaded = with_values(loaded, {"run.dir": str(run.directory.path.absolute())})
            entries.append(SweepEntry(combination, run, loaded))
        if changed_files:
            print_message(
                f"{pluralize(len(changed_files), 'run')} must train again after a change of"
                f" {name_list(sorted(set().union(*changed_files)))}; if the change does not affect the results, pass"
                " --ignore-changed-files"
            )
        return entries

    def _runs_by_config(self) -> dict[str, list[SweepRun]]:
        runs_by_key: dict[str, list[SweepRun]] = {}
        for run in self.runs():
            try:
                if (key := self._key_for_reuse(run)) is not None:
                    runs_by_key.setdefault(key, []).append(run)
            except ConfigError as error:
                print_message(f"warning: cannot reuse the earlier run {run.name}: {error}")
        return runs_by_key

    def _key_for_reuse(self, run: SweepRun) -> str | None:
        """Return a run's `config_key`, or None if it must not be reused. A comparison asks again for every new row."""
        files = run.job_file, run.directory.resolved
        state = run.name, run.directory.job_number(), *(file.is_file() and file.read_bytes() for file in files)
        if state not in self._reuse_keys:
            self._reuse_keys[state] = None if run.may_have_changed_on_resume() else config_key(run.config())
        return self._reuse_keys[state]

    @contextlib.contextmanager
    def lock_and_prepare(self, entries: Sequence[SweepEntry]) -> Iterator[None]:
        """Lock the directory for the duration of the context, and write the run configurations and sweep.json.

        Raises:
            UserError: another sweep uses the folder, or it belongs to another user.
        """
        self.create()
        with file_lock(make_private_dir(self.path / JOBS_DIR) / "lock", wait=False) as lock_acquired:
            if not lock_acquired or any(map(_has_name_conflict, entries)):
                raise UserError(
                    f"--out: got {self.path}, which another sweep is using; use a different directory, or wait for"
                    " that sweep to end"
                )
            launchable_dir = make_private_dir(self.path / LAUNCHABLE_DIR)
            for entry in entries:
                write_config(launchable_dir / f"{entry.run.name}.yaml", self.launchable_job(entry, entry.run.name))
                if not entry.run.state().is_final:
                    write_config(entry.run.job_file, dump(entry.loaded.config, concealed=True))
            index = {
                format_versions.KEY: SWEEP.version,
                "target": self.target and str(self.target),
                "ignore_changed_files": self.ignore_changed_files,
                "tuning_failures": mask_secrets(self.tuning_failures),
                "verdict": mask_secrets(self.verdict),
                "runs": [_masked_entry(_index_entry(entry)) for entry in entries],
            }
            write_text(self._index_path, to_json(index, indent=1) + "\n")
            yield

    def launchable_job(self, entry: SweepEntry, suffix: str) -> str:
        """Return a run as YAML for `write_config`, without simulated time, in a new directory beside the sweep's."""
        path = self.path.resolve() if self.path.name in ("", "..") else self.path
        settings = with_values(entry.combination.loaded, {"run.dir": f"{path}-{suffix}"}).document.data
        if entry.combination.loaded.config.train.monitor is None:  # nothing is selected, so it can train on all data
            for section, name in (key.split(".") for key in entry.combination.defaults):
                del settings[section][name]
        real_job = {key: value for key, value in settings.items() if key != "simulate"}
        return dump_settings(conceal(real_job), compact=True)

    def listed_runs(self) -> list[ListedRun]:
        """Return the runs of the most recent `gosgd sweep` command, as saved in sweep.json."""
        return [
            ListedRun(
                SweepRun(self.path, run["name"]),
                run["config"],
                run["settings"],
                run["variant"],
                Tuning(**run.get("tuning", {})),
            )
            for run in map(_masked_entry, read_json_object(self._index_path).get("runs", []))  # older ones have secrets
        ]


def is_sweep(path: Path) -> bool:
    """Return whether `path` contains a sweep.json written by `gosgd sweep`.

    Raises:
        NewerFormatError: a newer gosgd version wrote the file.
    """
    return SWEEP.check_object(path / _INDEX_FILE, read_json_object(path / _INDEX_FILE)) is not None


def _unique_name(name: str, used_names: set[str]) -> str:
    suffixed_names = (f"{name}_v{number}" for number in itertools.count(2))
    taken = {used.casefold() for used in used_names}  # the folder may be copied to a case-insensitive file system
    return next(option for option in itertools.chain([name], suffixed_names) if option.casefold() not in taken)


def _has_name_conflict(entry: SweepEntry) -> bool:
    """Return whether a concurrent sweep has claimed this run's name for a different configuration."""
    return entry.run.job_file.exists() and config_key(entry.run.config()) != config_key(entry.loaded.config)


def _masked_entry(entry: Settings) -> Settings:
    """Mask a run's settings, but not its name, which a password such as `postgres` could match."""
    return {**mask_secrets(entry), "name": entry["name"]}


def _index_entry(entry: SweepEntry) -> Settings:
    return {
        "name": entry.run.name,
        "variant": entry.combination.variant,
        "settings": entry.combination.settings,
        "tuning": dataclasses.asdict(entry.combination.tuning),
        "config": with_run_dir(entry.combination.loaded.config, None).model_dump(mode="json"),
    }
