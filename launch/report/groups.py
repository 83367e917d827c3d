"""Groups of runs that differ only in their seed, and the keys that tell the groups apart."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from gosgd.configs import stored_objects
from gosgd.launch.report.file_versions import FILES
from gosgd.launch.report.run_reader import FINISHED, RunData

Config = dict[str, Any]
_OF_ONE_RUN = ("seed", "name", "run.dir")
_SELECTORS = ("name", "method")
"""Keys that select the component of their section."""
_NAMES = (*_SELECTORS, "schedule", "variant", "first run", FILES)
"""Keys whose values are understood without the key."""


@dataclass(frozen=True)
class SeedGroup:
    """Runs with one configuration and different seeds.

    Attributes:
        number: position in the report, from 0, which determines the colour.
        label: unique name in legends.
        settings: the values that tell the groups apart. All groups have the same keys, with None for a missing one.
    """

    number: int
    label: str
    settings: Config
    runs: list[RunData]

    @property
    def is_simulated(self) -> bool:
        """Whether the runs use simulated time."""
        return self.runs[0].is_simulated

    @property
    def finished(self) -> list[RunData]:
        """The runs that have a result."""
        return [run for run in self.runs if run.state == FINISHED]

    @property
    def plotted(self) -> list[RunData]:
        """The runs of the group's curves: those of its row in the table, or all with metrics if none has finished."""
        return self.finished or [run for run in self.runs if run.workers]


def group_runs(runs: Sequence[RunData]) -> list[SeedGroup]:
    """Return the groups in the order of their first runs."""
    members: dict[tuple[str, int], list[RunData]] = defaultdict(list)
    seen: Counter[tuple[str, str]] = Counter()
    for run in runs:
        identity = as_text([run.variant, sorted(_shared_config(run).items())])
        # Somebody who repeats a seed has changed something else, such as code or machine, and wants to see its effect.
        with_seed = identity, as_text(run.config.get("seed"))
        members[identity, seen[with_seed]].append(run)
        seen[with_seed] += 1
    firsts = [group[0] for group in members.values()]
    settings = _settings(firsts)
    if len(firsts) == len(runs) and runs[0].planned is None:  # the user has chosen these names
        labels = [run.name for run in runs]
    else:
        labels = _labels(firsts, settings)
    if len({run.split for run in firsts}) > 1:  # no heading can name the split
        labels = [f"{label} ({run.split})" for label, run in zip(labels, firsts, strict=True)]
    return list(map(SeedGroup, range(len(firsts)), labels, settings, members.values()))


def split_of(groups: Sequence[SeedGroup]) -> str:
    """Return the data on which all groups were evaluated, or `held-out` if they differ."""
    first, *others = {group.runs[0].split for group in groups}
    return "held-out" if others else first


def differing_keys(runs: Sequence[RunData]) -> list[str]:
    """Return the keys in which runs differ, without the options that merely come with another component."""
    configs = list(map(_shared_config, runs))
    keys = dict.fromkeys(key for config in configs for key in config)
    return [key for key in keys if _differs(key, configs)]


def as_text(value: Any) -> str:
    """Return a value of a configuration as the user would write it."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def _shared_config(run: RunData) -> Config:
    """Return the keys that have a value, except those that differ within a group."""
    return {key: value for key, value in run.config.items() if key not in _OF_ONE_RUN and value is not None}


def _differs(key: str, configs: Sequence[Config]) -> bool:
    values = {as_text(config[key]) for config in configs if key in config}
    if len(values) > 1:
        return True
    if values <= {"[]", "{}"} and any(other.startswith(f"{key}.") for config in configs for other in config):
        return False  # the keys of the entries show this difference
    having = {_components_around(key, config) for config in configs if key in config}
    return any(_components_around(key, config) in having for config in configs if key not in config)


def _components_around(key: str, config: Config) -> str:
    """Return the names of the components to which a key belongs."""
    parts = key.split(".")
    selectors = [".".join([*parts[:end], name]) for end in range(1, len(parts)) for name in _SELECTORS]
    return as_text([config.get(selector) for selector in selectors if selector != key])


def _settings(firsts: Sequence[RunData]) -> list[Config]:
    # Methods that each have their own learning rate must be named by the method.
    keys = sorted(differing_keys(firsts), key=lambda key: key.rpartition(".")[2] not in _NAMES)
    # A tuned value is a result, so it must not name a group.
    tuned = tuple(f"{key}." for run in firsts for key in run.tuning.values)
    keys.sort(key=lambda key: f"{key}.".startswith(tuned))
    settings = [{key: run.config.get(key) for key in keys} for run in firsts]
    if any(run.variant for run in firsts):
        settings = [{"variant": run.variant} | one for run, one in zip(firsts, settings, strict=True)]
    if len(set(map(as_text, settings))) < len(settings) or not settings[0]:
        settings = [one | {"first run": run.name} for run, one in zip(firsts, settings, strict=True)]
    return settings


def _labels(firsts: Sequence[RunData], settings: Sequence[Config]) -> list[str]:
    """Name each group by as few of its settings as tell it from the others."""
    if len(firsts) == 1:
        return [firsts[0].variant or firsts[0].method]
    endings = Counter(key.rpartition(".")[2] for key in settings[0])
    labels = []
    for own in settings:
        words = []
        alike = list(settings)
        for key, value in own.items():
            remaining = [other for other in alike if as_text(other[key]) == as_text(value)]
            if len(remaining) < len(alike):
                words.append(_describe(key, value, is_ambiguous=endings[key.rpartition(".")[2]] > 1))
            alike = remaining
        labels.append(", ".join(words))
    return labels


def _describe(key: str, value: Any, is_ambiguous: bool) -> str:
    section, _, ending = key.rpartition(".")
    if value is None:
        return f"no {section.removesuffix('.0') if ending in _SELECTORS else key}"
    if ending in _NAMES:
        return as_text(value).removeprefix(f"{stored_objects.MODULE}:")
    return f"{key if is_ambiguous else ending}={as_text(value)}"
