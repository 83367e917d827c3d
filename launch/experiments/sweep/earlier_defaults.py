"""Lets a sweep that an earlier release has begun continue with the defaults that its runs have."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any

from gosgd.configs.loader import with_values
from gosgd.launch.errors import print_message
from gosgd.launch.experiments.sweep.combinations import Combination
from gosgd.launch.experiments.sweep.runs import SweepRun, config_key

_CHANGED_IN = 13
"""The version of the run directory that has changed these defaults."""
_EARLIER_VALUES: dict[str, tuple[Any, ...]] = {
    "train.sampling": ("independent", "distributed", "sharded"),
    "train.keep_encoding": (False, "auto"),
    "data.index": (None, "auto"),
    "data.target": (-1,),
}
"""What a run has if its user has not set the key. One from before the key existed gets the present default."""
_DIGITS_STEPS, _DIGITS_EPOCHS = 712, 8.0
"""The duration of the digits recipes, and how they gave it while an epoch was one pass of every worker."""


def with_earlier_defaults(
    combinations: Sequence[Combination], runs: Mapping[str, Sequence[SweepRun]]
) -> list[Combination]:
    """If stored runs differ only in changed defaults, give those to all runs, so that the new ones are comparable."""
    stored = {
        _key(key, {})
        for key, same_runs in runs.items()
        if any(run.has_begun and run.directory.first_version() < _CHANGED_IN for run in same_runs)
    }
    keys = [config_key(one.loaded.config) for one in combinations]
    for counts_epochs, *values in product((False, True), *_EARLIER_VALUES.values()) if stored else ():
        defaults = dict(zip(_EARLIER_VALUES, values, strict=True))
        changes = [_changes(one, defaults, counts_epochs) for one in combinations]
        if any(_key(key, settings) in stored for key, settings in zip(keys, changes, strict=True)):
            if any("train.sampling" in settings for settings in changes):
                print_message(f"the sweep keeps train.sampling={defaults['train.sampling']}, as in its stored runs")
            return [
                dataclasses.replace(one, loaded=with_values(one.loaded, settings))
                for one, settings in zip(combinations, changes, strict=True)
            ]
    return list(combinations)


def _changes(combination: Combination, defaults: dict[str, Any], counts_epochs: bool) -> dict[str, Any]:
    run, changes = combination.loaded.config, {}
    for key, value in defaults.items():
        section_name, name = key.split(".")
        section = getattr(run, section_name)
        if section is not None and name in type(section).model_fields.keys() - section.model_fields_set:
            changes[key] = value
    if counts_epochs and run.train.steps == _DIGITS_STEPS:
        changes |= {"train.steps": None, "train.epochs": _DIGITS_EPOCHS}
    return changes


def _key(config_key: str, settings: dict[str, Any]) -> str:
    """Change the settings of a key, and drop the intervals, whose earlier defaults the folder restores."""
    config = json.loads(config_key)
    for key, value in (settings | {"run.eval_every": None, "run.checkpoint_every": None}).items():
        section_name, name = key.split(".")
        config[section_name][name] = value
    return json.dumps(config, sort_keys=True)
