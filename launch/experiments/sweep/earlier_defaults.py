"""Lets a sweep that an earlier release has begun continue with the defaults that its runs have.

As when a run is resumed, a key that the user has not set keeps its stored value. Here that holds only for the keys
whose default has changed, because any other difference means that the user has removed a setting.
"""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any

from gosgd.configs.loader import RECIPES, LoadedConfig, flatten, with_values
from gosgd.launch.errors import print_message
from gosgd.launch.experiments.sweep.combinations import Combination, Settings
from gosgd.launch.experiments.sweep.runs import SweepRun, config_key
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import ConfigError

_CHANGED_DEFAULTS = {
    13: ("train.sampling", "train.epochs", "train.keep_encoding", "data.index", "data.target"),
    14: ("data.held_out",),
    15: ("exchange.preset",),
}
"""The keys whose default, or whose value in a recipe, has changed with each version of the run directory."""


def with_earlier_defaults(
    combinations: Sequence[Combination], runs: Mapping[str, Sequence[SweepRun]]
) -> list[Combination]:
    """If stored runs differ only in changed defaults, give those to all runs, so that the new ones are comparable."""
    stored_by_values: dict[str, set[str]] = {}
    for key, same_runs in runs.items():
        for version in {run.directory.first_version() for run in same_runs if run.has_begun}:
            if changed := [name for since, names in _CHANGED_DEFAULTS.items() if version < since for name in names]:
                values = {name: value for name, value in flatten(json.loads(key)).items() if name in changed}
                stored_by_values.setdefault(json.dumps(values), set()).add(_without_intervals(key))
    for stored_values, stored in stored_by_values.items():
        changes = [_changes(one.loaded, json.loads(stored_values)) for one in combinations]
        try:
            continued = [
                dataclasses.replace(one, loaded=with_values(one.loaded, settings), defaults={})
                for one, settings in zip(combinations, changes, strict=True)
            ]
        except ConfigError:  # these runs are of another job
            continue
        if any(_without_intervals(config_key(one.loaded.config)) in stored for one in continued):
            if kept := dict.fromkeys(f"{key}={value}" for settings in changes for key, value in settings.items()):
                print_message(f"the sweep keeps {', '.join(kept)}, as in its stored runs")
            return continued
    return list(combinations)


def _changes(loaded: LoadedConfig[RunConfig], stored_values: Settings) -> Settings:
    """Return the stored values that differ from those of `loaded`, and that the user has not chosen."""
    planned = flatten(loaded.config.model_dump(mode="json"))
    return {
        key: value
        for key, value in stored_values.items()
        if planned.get(key, value) != value and not _is_set(loaded, key)
    }


def _is_set(loaded: LoadedConfig[RunConfig], key: str) -> bool:
    """Return whether the user, and not a recipe, has set a key or one that excludes it."""
    section_name, name = key.split(".")
    section: Any = getattr(loaded.config, section_name)
    names = section.alternatives if name in section.alternatives else [name]
    places = [loaded.document.place((section_name, one))[1] for one in section.model_fields_set.intersection(names)]
    return not all(place.startswith(str(RECIPES)) for place in places)


def _without_intervals(key: str) -> str:
    """Drop the intervals from a `config_key`. Their earlier defaults vary by run, and the folder restores them."""
    config = json.loads(key)
    config["run"] |= {"eval_every": None, "checkpoint_every": None}
    return json.dumps(config, sort_keys=True)
