"""Groups runs that differ only in their seed, and labels each group by its distinguishing configuration keys."""

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from gosgd.configs import stored_objects
from gosgd.launch.experiments.report.file_versions import FILE_VERSIONS_KEY
from gosgd.launch.experiments.report.run_reader import FINISHED, RunData

Config = dict[str, Any]
_PER_RUN_KEYS = ("seed", "name", "run.dir")
_COMPONENT_NAME_KEYS = ("name", "method")
"""Configuration keys whose value selects an implementation, as in `model.name` or `exchange.method`."""
_VALUE_ONLY_LABEL_KEYS = (*_COMPONENT_NAME_KEYS, "schedule", "variant", "first run", FILE_VERSIONS_KEY)
"""Configuration keys for which a legend shows only the value, such as `gosgd` instead of `method=gosgd`."""


@dataclass(frozen=True)
class SeedGroup:
    """Runs with the same configuration and different seeds."""

    number: int  # position of this group of runs in the report, which determines its plot colour
    label: str  # unique name shown in legends
    settings: Config  # values of the configuration keys that vary within the report; None for an unset key
    runs: list[RunData]

    @property
    def is_simulated(self) -> bool:
        return self.runs[0].is_simulated

    @property
    def finished(self) -> list[RunData]:
        return [run for run in self.runs if run.state == FINISHED]

    @property
    def plotted_runs(self) -> list[RunData]:
        """The finished runs or, if there are none, all runs that have logged metrics."""
        return self.finished or [run for run in self.runs if run.workers]


def group_runs(runs: Sequence[RunData]) -> list[SeedGroup]:
    """Group runs that differ only in their seed, in order of first appearance."""
    runs_by_group: dict[tuple[str, int], list[RunData]] = defaultdict(list)
    seed_counts: Counter[tuple[str, str]] = Counter()
    for run in runs:
        config_key = format_value([run.variant, sorted(_shared_config(run).items())])
        # Do not average runs with identical configuration and seed: the user is probably comparing code or hardware.
        seed_key = config_key, format_value(run.config.get("seed"))
        runs_by_group[config_key, seed_counts[seed_key]].append(run)
        seed_counts[seed_key] += 1
    first_runs = [group[0] for group in runs_by_group.values()]
    settings = _distinguishing_settings(first_runs)
    if len(first_runs) == len(runs) and runs[0].planned is None:  # outside a sweep, the user chose the run names
        labels = [run.name for run in runs]
    else:
        labels = _make_labels(first_runs, settings)
    if len({run.split for run in first_runs}) > 1:  # the evaluation split differs, so show it in each label
        labels = [f"{label} ({run.split})" for label, run in zip(labels, first_runs, strict=True)]
    return list(map(SeedGroup, range(len(first_runs)), labels, settings, runs_by_group.values()))


def evaluation_split(groups: Sequence[SeedGroup]) -> str:
    """Return the name of the data split that all runs were evaluated on, or `held-out` if their splits differ."""
    first_split, *other_splits = {group.runs[0].split for group in groups}
    return "held-out" if other_splits else first_split


def differing_keys(runs: Sequence[RunData]) -> list[str]:
    """Return the configuration keys that differ between runs, except keys specific to one model, method, etc."""
    configs = list(map(_shared_config, runs))
    keys = dict.fromkeys(key for config in configs for key in config)
    return [key for key in keys if _key_differs(key, configs)]


def format_value(value: Any) -> str:
    """Format a configuration value for display: strings unchanged, other values as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def _shared_config(run: RunData) -> Config:
    """Return the run's configuration without None values and without per-run keys such as the seed."""
    return {key: value for key, value in run.config.items() if key not in _PER_RUN_KEYS and value is not None}


def _key_differs(key: str, configs: Sequence[Config]) -> bool:
    values = {format_value(config[key]) for config in configs if key in config}
    if len(values) > 1:
        return True
    if values <= {"[]", "{}"} and any(other.startswith(f"{key}.") for config in configs for other in config):
        return False  # an empty list or dict here; other runs have entries in it, which are reported as separate keys
    components_with_key = {_enclosing_components(key, config) for config in configs if key in config}
    return any(_enclosing_components(key, config) in components_with_key for config in configs if key not in config)


def _enclosing_components(key: str, config: Config) -> str:
    """Identify the component that an option belongs to: for `optimizer.lr`, this is the value of `optimizer.name`."""
    parts = key.split(".")
    name_keys = [".".join([*parts[:end], name]) for end in range(1, len(parts)) for name in _COMPONENT_NAME_KEYS]
    return format_value([config.get(name_key) for name_key in name_keys if name_key != key])


def _distinguishing_settings(first_runs: Sequence[RunData]) -> list[Config]:
    # Earlier keys are preferred in legend labels, so put keys such as `exchange.method` before hyperparameters.
    keys = sorted(differing_keys(first_runs), key=lambda key: key.rpartition(".")[2] not in _VALUE_ONLY_LABEL_KEYS)
    # Sort automatically tuned hyperparameters last: the user did not choose their values, so they make poor labels.
    tuned_prefixes = tuple(f"{key}." for run in first_runs for key in run.tuning.values)
    keys.sort(key=lambda key: f"{key}.".startswith(tuned_prefixes))
    settings = [{key: run.config.get(key) for key in keys} for run in first_runs]
    if any(run.variant for run in first_runs):
        settings = [{"variant": run.variant} | values for run, values in zip(first_runs, settings, strict=True)]
    if len(set(map(format_value, settings))) < len(settings) or not settings[0]:
        settings = [values | {"first run": run.name} for run, values in zip(first_runs, settings, strict=True)]
    return settings


def _make_labels(first_runs: Sequence[RunData], settings: Sequence[Config]) -> list[str]:
    """Return a short legend label per configuration, using only the settings needed to tell it from the others."""
    if len(first_runs) == 1:
        return [first_runs[0].variant or first_runs[0].method]
    leaf_counts = Counter(key.rpartition(".")[2] for key in settings[0])
    labels = []
    for group_settings in settings:
        label_parts = []
        similar_groups = list(settings)
        for key, value in group_settings.items():
            if value is None and _has_other_form(key, group_settings):
                continue
            matching_groups = [other for other in similar_groups if format_value(other[key]) == format_value(value)]
            if len(matching_groups) < len(similar_groups):
                label_parts.append(_format_setting(key, value, is_ambiguous=leaf_counts[key.rpartition(".")[2]] > 1))
            similar_groups = matching_groups
        labels.append(", ".join(label_parts))
    return labels


def _has_other_form(key: str, settings: Config) -> bool:
    """Return whether an unset option is given in its other form: `compress: int4` or `compress: {name: int4}`."""
    return any(settings.get(other) is not None for other in (key.rpartition(".")[0], f"{key}.name"))


def _format_setting(key: str, value: Any, is_ambiguous: bool) -> str:
    section, _, leaf_key = key.rpartition(".")
    if value is None:
        return f"no {section.removesuffix('.0') if leaf_key in _COMPONENT_NAME_KEYS else key}"
    if leaf_key in _VALUE_ONLY_LABEL_KEYS:
        return format_value(value).removeprefix(f"{stored_objects.MODULE_NAME}:")
    return f"{key if is_ambiguous else leaf_key}={format_value(value)}"
