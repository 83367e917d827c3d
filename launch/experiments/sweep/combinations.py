"""Expands a YAML file and a command line to the configurations of a sweep.

A sweep file is a training configuration with five extra keys. The first three apply in order, before the command line:
    base: the configuration file to inherit from.
    variants: named sets of overrides to compare.
    sweep: the values to try for each key. Every combination is trained.
    tune: a hyperparameter grid, global or per variant, from which the best values on validation data are selected.
    target: a goal such as `accuracy=0.9`. The report shows how long each run takes to reach it.
"""

import contextlib
import copy
import itertools
import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from gosgd.configs.inheritance import merge_settings as merge_settings
from gosgd.configs.loader import LoadedConfig, bundled_sweeps, dump_value, flatten, read_document, validate
from gosgd.configs.overrides import apply_override
from gosgd.configs.user_components import import_callable, signature
from gosgd.configs.yaml_document import Document, parse
from gosgd.launch.experiments.report.local_models import LOCAL_PREFIX
from gosgd.launch.experiments.report.run_reader import Tuning
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.sweep.values import MAX_RUNS, Axis, parse_axis
from gosgd.launch.jobs.load_config import loop_leaves_split_open
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.trainers.config import RunConfig, evaluates_local_models
from gosgd.trainers.torch_settings.rng_state import seed_all
from gosgd.utils.errors import ConfigError, KeyPath, UserError, describe, dotted, suggestion
from gosgd.utils.secret_options import mask_secrets

Settings = dict[str, Any]
_GridPoint = list[tuple[Axis, str]]

_VARIANT_KEY = "variant"
_TUNE_KEY = "tune"
_SEED_KEY = "seed"
_SPLIT_KEY = "data.held_out"
_SPLIT_KEYS = (_SPLIT_KEY, "loop.held_out")
_SWEEP_KEYS = ("base", "variants", "sweep", "target", _TUNE_KEY)
_MAX_NAME_PART_LENGTH = 40
_MAX_NAME_BYTES = 120
_SYMBOL_WORDS = {r"(?<![^\s=])-(?=\w)|\N{MINUS SIGN}": "minus", r"\+": "plus", r"['\N{PRIME}](?!\w)": "prime"}


@dataclass(frozen=True)
class Combination:
    """The configuration of one run of a sweep."""

    name: str  # proposed name of the run directory
    loaded: LoadedConfig[RunConfig]  # any tuned hyperparameters are placeholders until the grid search has finished
    settings: Settings = field(default_factory=dict)  # this run's value of each swept key
    variant: str | None = None
    target: Target | None = None  # a goal such as accuracy=0.9; the report shows the time needed to reach it
    lacks_eval_every: bool = False  # True if the user set no evaluation interval, so that the sweep picks a default
    defaults: Settings = field(
        default_factory=dict
    )  # what the sweep adds to the job, so that it ranks on validation data
    search: GridSearch | None = None  # hyperparameter search from the sweep file's `tune` section
    alternatives: Sequence[LoadedConfig[RunConfig]] = ()  # a config per grid search point; the best replaces `loaded`
    tuning: Tuning = field(default_factory=Tuning)  # result of the grid search
    target_source: str = "--target"  # where the user set the target, for error messages


class Candidate(NamedTuple):
    """One set of hyperparameter values in a grid search, with one validation run per seed."""

    values: Settings
    trials: list[Combination]


@dataclass(frozen=True, eq=False)
class GridSearch:
    """A hyperparameter search whose result is shared by all runs that differ only in their seed."""

    name: str
    candidates: list[Candidate]


def combinations(
    config: str, overrides: Sequence[str], target: Target | None = None, selects: bool = False
) -> list[Combination]:
    """Return the configuration of every run of the sweep. As in nested loops, the last key changes fastest.

    Args:
        config: path of a YAML file, or the name of a bundled configuration.
        overrides: command-line overrides of the form `key=a,b`.
        target: a metric goal such as accuracy=0.9, which takes precedence over the `target` key in the file.
        selects: whether the user picks the best of the runs, so that they need validation data unless they are tuned.

    Raises:
        UserError: the file, an override or a combination is invalid, or two combinations are equal.
    """
    add_working_directory_to_path()
    seed_all(0)  # applying an override may import user code that draws random numbers
    file = _SweepFile(config, target)
    axes_by_key = file.axes() | _parse_axes(overrides)
    if "run.dir" in axes_by_key:
        raise UserError("run.dir cannot be set in a sweep; use --out DIR, in which each run gets its own directory")
    variants = file.variants(axes_by_key.pop(_VARIANT_KEY, None))
    axes = sorted(axes_by_key.values(), key=lambda axis: axis.place is None)
    grids = {variant: file.tune_grid(variant, axes_by_key) for variant in variants}
    num_runs = sum(math.prod(len(axis.values) for axis in [*axes, *grids[variant]]) for variant in variants)
    if num_runs > MAX_RUNS:
        raise UserError(
            f"got {num_runs:,} combinations, expected at most {MAX_RUNS:,}; sweep over fewer keys or values"
        )
    runs = [run for variant in variants for run in _variant_combinations(file, variant, axes, grids[variant])]
    _check_distinct(runs)
    has_choice = len(file.variants(None)) > 1 or any(len(axis.values) > 1 and axis.key != _SEED_KEY for axis in axes)
    return [_on_validation_data(run, selects and has_choice and not file.has_tuning) for run in runs]


def _on_validation_data(combination: Combination, is_ranked: bool) -> Combination:
    """If the run is ranked or selects its best model, and the user has named no split, default to validation data."""
    run, defaults = combination.loaded.config, Settings()
    if run.loop is not None:
        with prefix_errors_with_run(combination.name):
            if (is_ranked or run.train.monitor) and loop_leaves_split_open(run):
                defaults["loop.held_out"] = "validation"
    elif is_ranked and "held_out" not in run.data.model_fields_set:
        defaults[_SPLIT_KEY] = "validation"
    if is_ranked and defaults and run.run.eval_test is None:
        defaults["run.eval_test"] = True
    return replace(combination, defaults=defaults)


def _grid_points(axes: Sequence[Axis]) -> list[_GridPoint]:
    return [list(zip(axes, values, strict=True)) for values in itertools.product(*(axis.values for axis in axes))]


def _swept_values(point: _GridPoint) -> Settings:
    return {axis.key: parse(value, str).data for axis, value in point if axis.is_swept}


def _variant_combinations(
    file: _SweepFile, variant: str | None, axes: Sequence[Axis], tune_grid: Sequence[Axis]
) -> Iterator[Combination]:
    tuned_axes = [axis for axis in tune_grid if axis.key != _SEED_KEY]
    seeds = _grid_points([axis for axis in tune_grid if axis.key == _SEED_KEY])
    searches: dict[str, GridSearch] = {}
    for point in _grid_points(axes):
        if not tuned_axes:
            yield file.combination(variant, point)
            continue
        base_point = [(axis, value) for axis, value in point if axis.key != _SEED_KEY]
        if repr(base_point) not in searches:
            candidates = []
            for tuned_point in _grid_points(tuned_axes):
                trials = [
                    file.combination(variant, _merge_tuned_values(base_point, tuned_point + seed), is_trial=True)
                    for seed in seeds
                ]
                candidates.append(Candidate(_swept_values(tuned_point), trials))
            _check_distinct([trial for candidate in candidates for trial in candidate.trials])
            searches[repr(base_point)] = GridSearch(_run_name(variant, _swept_values(base_point)), candidates)
        tuned_points = _grid_points([axis._replace(is_swept=False) for axis in tuned_axes])
        runs = [file.combination(variant, _merge_tuned_values(point, tuned_point)) for tuned_point in tuned_points]
        yield replace(runs[0], search=searches[repr(base_point)], alternatives=[run.loaded for run in runs])


def _merge_tuned_values(point: _GridPoint, tuned_point: _GridPoint) -> _GridPoint:
    """Merge two lists of overrides, ordered so that a tuned `optimizer` does not overwrite a swept `optimizer.lr`."""
    prefixes = tuple(f"{axis.key}." for axis, _ in tuned_point)
    return sorted([*point, *tuned_point], key=lambda setting: setting[0].key.startswith(prefixes))


def _check_distinct(runs: Sequence[Combination]) -> None:
    runs_by_config: dict[tuple[str, ...], Combination] = {}
    for combination in runs:
        configs = tuple(loaded.config.model_dump_json() for loaded in combination.alternatives or [combination.loaded])
        first_run = runs_by_config.setdefault(configs, combination)
        if first_run is not combination:
            raise UserError(
                f"got the same configuration for the runs {first_run.name} and {combination.name}, expected different"
                " ones; remove a repeated value, or the setting that overrides their difference"
            )


@contextlib.contextmanager
def prefix_errors_with_run(name: str) -> Iterator[None]:
    try:
        yield
    except UserError as error:
        raise UserError(f"run {name}: {error}") from error


def _parse_axes(overrides: Sequence[str]) -> dict[str, Axis]:
    axes: dict[str, Axis] = {}
    for axis in map(parse_axis, overrides):
        previous_axis = axes.pop(axis.key, None)
        if previous_axis is not None and previous_axis.is_swept:
            raise UserError(f"got {axis.key} twice, expected all its values in one list: {axis.key}=a,b,c")
        axes[axis.key] = axis
    return axes


class _SweepFile:
    """A parsed sweep definition, from a YAML file or a bundled recipe."""

    def __init__(self, source: str, target: Target | None) -> None:
        file = source if Path(source).is_file() else bundled_sweeps().get(source, source)
        self._path, self._text, self._document = read_document(file, RunConfig)
        self._target = target or self._read_target()
        self._target_source = "--target" if target else f"{self._source_location(('target',))}: target"
        self._base_config = self._load_base()
        job_settings = {key: value for key, value in self._document.data.items() if key not in _SWEEP_KEYS}
        for key in job_settings:
            if key.partition(".")[0] not in RunConfig.model_fields:
                known_keys = [*_SWEEP_KEYS, *RunConfig.model_fields]
                hint = suggestion(key, known_keys) or f", expected one of {', '.join(known_keys)}"
                raise ConfigError(f"{self._source_location((key,))}: {key}: got an unknown key{hint}")
        self._apply_overrides(self._base_config, job_settings, ())
        self.has_tuning = any(self.tune_grid(variant, {}) for variant in self.variants(None))

    def axes(self) -> dict[str, Axis]:
        """Return the swept keys and values of the `sweep` section."""
        value_lists = self._get_mapping(("sweep",), "a list for each key, as in seed: [0, 1]")
        return {key: self._make_axis(("sweep",), key, values, "seed: [0, 1]") for key, values in value_lists.items()}

    def tune_grid(self, variant: str | None, sweep_axes: dict[str, Axis]) -> list[Axis]:
        """Return the hyperparameter grid from the file's `tune` sections, except keys that the command line sets."""
        example = "optimizer.lr: [0.03, 0.1]"
        sections: list[KeyPath] = [(_TUNE_KEY,)]
        if variant is not None and _TUNE_KEY in self._variant_settings(variant):
            sections.append(("variants", variant, _TUNE_KEY))
        axes: dict[str, Axis] = {}
        for section in sections:
            for key, values in self._get_mapping(section, f"a list for each key, as in {example}").items():
                if values is None and key in axes:
                    del axes[key]
                else:
                    axes[key] = self._make_axis(section, key, values, example)
        for key, axis in axes.items():
            if key in (_SPLIT_KEY, "run.dir", "train.monitor", "train.monitor.metric", "train.monitor.mode"):
                raise ConfigError(f"{axis.place}: tune: got {key}, expected a hyperparameter; remove it from tune")
            if key != _SEED_KEY and key in sweep_axes and sweep_axes[key].place is not None:
                raise ConfigError(f"{axis.place}: got {key} in both tune and sweep, expected it in one of them")
        return [axis for key, axis in axes.items() if key == _SEED_KEY or key not in sweep_axes]

    def _make_axis(self, section: KeyPath, key: str, values: Any, example: str) -> Axis:
        if not isinstance(values, list) or not values:
            raise self._value_error((*section, key), values, f"a list of values, as in {example}")
        return Axis(key, [dump_value(value) for value in values], place=self._source_location((*section, key)))

    def _variant_settings(self, name: str) -> Settings:
        return self._get_mapping(("variants", name), "settings, as in {optimizer.lr: 0.01}")

    def variants(self, chosen: Axis | None) -> Sequence[str | None]:
        """Return the names under the file's `variants` key, filtered by `chosen`, or `[None]` if there are none."""
        names = list(
            self._get_mapping(("variants",), "overrides for each variant name, as in slow: {optimizer.lr: 0.01}")
        )
        if chosen is None:
            return names if names else [None]
        requested_names = [value if value in names else _unquote(value) for value in chosen.values]
        for name in requested_names:
            if name not in names:
                expected = f"one of {', '.join(names)}" if names else "a file with `variants`"
                raise ConfigError(f"{_VARIANT_KEY}: got {describe(name)}, expected {expected}")
        return requested_names

    def combination(self, variant: str | None, values: _GridPoint, is_trial: bool = False) -> Combination:
        """Build one run's configuration by applying the variant's overrides and then the swept values."""
        document = self._base_config.copy()
        if variant is not None:
            overrides = {key: value for key, value in self._variant_settings(variant).items() if key != _TUNE_KEY}
            self._apply_overrides(document, overrides, ("variants", variant))
        for axis, value in values:
            _apply_override(document, axis.key, value, axis.place)
        settings = _swept_values(values)
        name = _run_name(variant, settings)
        asks_for_validation = any(axis.key in _SPLIT_KEYS and "validation" in value for axis, value in values)
        asks_for_validation |= variant is not None and "validation" in map(overrides.get, _SPLIT_KEYS)
        uses_test_split = self.has_tuning and not is_trial and not asks_for_validation
        with prefix_errors_with_run(name):
            loaded = validate(self._path, self._text, document, RunConfig)
            run = loaded.config
            implied_overrides = self._overrides_for_target(run, is_trial)
            split_key = _SPLIT_KEY if run.loop is None else "loop.held_out"
            if run.loop is not None and self.has_tuning:
                check_tuning_of_loop(run.loop.path)
                implied_overrides[split_key] = "validation"
            if is_trial:
                implied_overrides |= {split_key: "validation", "run.eval_test": "false"}
            elif uses_test_split:  # a best model is selected on validation data, and tested afterwards
                implied_overrides[split_key] = "test" if run.train.monitor is None else "validation"
            for key, value in implied_overrides.items():
                _apply_override(document, key, value, str(self._path))
                loaded = validate(self._path, self._text, document, RunConfig)
        lacks_eval_every = "eval_every" not in run.run.model_fields_set
        return Combination(
            name, loaded, settings, variant, self._target, lacks_eval_every, target_source=self._target_source
        )

    def _overrides_for_target(self, run: RunConfig, is_trial: bool) -> dict[str, str]:
        if self._target is None or not self._target.metric.startswith(LOCAL_PREFIX):
            # Tuning trials skip evaluating each worker's model: it is costly and does not affect which trial wins.
            return {"run.eval_local": "null"} if is_trial and run.run.eval_local else {}
        if evaluates_local_models(run):
            return {}
        if run.run.eval_local is False:
            raise UserError(f"run.eval_local: got false, expected true for the target {self._target}")
        return {"run.eval_local": "true"}

    def _read_target(self) -> Target | None:
        text = self._document.data.get("target")
        try:
            return None if text is None else Target.parse(str(text))
        except UserError as error:
            raise ConfigError(f"{self._source_location(('target',))}: {str(error).removeprefix('--')}") from None

    def _load_base(self) -> Document:
        base = self._document.data.get("base")
        if base is None:
            return Document({})
        if not isinstance(base, str):
            raise self._value_error(("base",), base, "a YAML file or the name of a recipe")
        naming_file, _, _ = self._source_location(("base",)).rpartition(":")  # may be a file that this one extends
        siblings = [Path(naming_file).parent / base, self._path.parent / base]
        try:
            return read_document(next(filter(Path.is_file, siblings), base), RunConfig)[2]
        except ConfigError as error:
            raise ConfigError(f"{self._source_location(('base',))}: base: {error}") from None

    def _apply_overrides(self, document: Document, overrides: Settings, key_path: KeyPath) -> None:
        """Merge overrides such as `optimizer.lr: 0.1` into `document`, keeping line numbers for error messages."""
        sections = {key: value for key, value in overrides.items() if "." not in key}
        document.data = merge_settings(document.data, copy.deepcopy(sections))
        for path, location in self._document.places.items():
            if path[: len(key_path)] == key_path:
                document.set_location(path[len(key_path) :], location)
        for key, value in overrides.items():
            if key not in sections:
                _apply_override(document, key, dump_value(value), self._source_location((*key_path, key)))

    def _get_mapping(self, path: KeyPath, expected: str) -> Settings:
        value = self._document.data
        for key in path:
            value = value.get(key)
        if value is not None and not isinstance(value, dict):
            raise self._value_error(path, value, expected)
        return value or {}

    def _source_location(self, path: KeyPath) -> str:
        return self._document.place(path)[1]

    def _value_error(self, path: KeyPath, value: Any, expected: str) -> ConfigError:
        return ConfigError(f"{self._source_location(path)}: {dotted(path)}: got {describe(value)}, expected {expected}")


def takes_held_out(path: str) -> bool:
    """Return whether a loop's function has the argument that names its held-out split."""
    add_working_directory_to_path()
    return "held_out" in signature(import_callable("loop", path)).parameters


def check_tuning_of_loop(path: str) -> None:
    if not takes_held_out(path):
        raise UserError(
            f"tune: got {path} without the argument held_out, expected one, so that settings are not selected on the"
            ' test set; evaluate on the split that it names ("validation" or "test"), or use `sweep`'
        )


def _unquote(text: str) -> str:
    return text[1:-1] if re.fullmatch(r"""(['"]).*\1""", text, re.DOTALL) else text


def _apply_override(document: Document, key: str, value: str, place: str | None) -> None:
    """Apply an override, and record its source location for error messages."""
    old_locations = dict(document.places)
    apply_override(document, f"{key}={value}", RunConfig)
    if place is not None:
        for path, _ in document.places.items() - old_locations.items():
            document.set_location(path, place)


def _run_name(variant: str | None, settings: Settings) -> str:
    """Return a run name such as `persyn_lr-0.1_seed-0`. String values appear without their key."""
    parts = [_spell_symbols(variant)] if variant else []
    for key, value in mask_secrets(settings).items():
        leaf_values = list(flatten(value).values())
        if not isinstance(leaf_values[0], str):
            leaf_values.insert(0, key.rpartition(".")[2])
        parts.append("-".join(_spell_symbols(str(leaf)) for leaf in leaf_values))
    safe_parts = [re.sub(r"[^\w.]+", "-", part)[:_MAX_NAME_PART_LENGTH].strip("-.") for part in parts]
    return "_".join(filter(None, safe_parts)).encode()[:_MAX_NAME_BYTES].decode(errors="ignore") or "base"


def _spell_symbols(text: str) -> str:
    """Write out the symbols that tell names such as `+momentum`, `-momentum` and `SGD'` apart."""
    text = re.sub(r"(?<=\de)\+", "", text)  # 1e+30
    for pattern, word in _SYMBOL_WORDS.items():
        text = re.sub(pattern, f" {word} ", text)
    return text.strip()
