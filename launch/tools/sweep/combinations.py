"""Expands a YAML file and a command line to the configurations of a sweep.

The file is that of a job, with four additional keys. `base` names a job that the file changes, `variants` has named
changes, and `sweep` has a list of values for each key. They apply in this order, and the command line comes last.
`target` is the default of `--target`.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gosgd.configs.inheritance import merged as merged
from gosgd.configs.loader import Loaded, bundled_sweeps, dump_value, flatten, read_document, validate
from gosgd.configs.overrides import override
from gosgd.configs.yaml_document import Document, parse
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.launch.tools.report.target import Target
from gosgd.launch.tools.sweep.values import MOST_RUNS, Axis, parse_axis
from gosgd.trainers.config import Run
from gosgd.trainers.torch_settings.rng_state import seed_all
from gosgd.utils.errors import ConfigError, KeyPath, UserError, describe, dotted, suggestion

Settings = dict[str, Any]

_VARIANT = "variant"
_SWEEP_KEYS = ("base", "variants", "sweep", "target")
_LONGEST_PART = 40
_LONGEST_NAME = 120


@dataclass(frozen=True)
class Combination:
    """The configuration of one run.

    Attributes:
        name: proposed for its run directory.
        settings: the swept keys with their values.
        target: the one that the file of the sweep names.
    """

    name: str
    loaded: Loaded[Run]
    settings: Settings = field(default_factory=dict)
    variant: str | None = None
    target: Target | None = None


def combinations(config: str, words: Sequence[str]) -> list[Combination]:
    """Return all combinations. As in nested loops, the last key changes fastest.

    Args:
        config: a YAML file or the name of a recipe.
        words: `key=a,b` each.

    Raises:
        UserError: the file, a word or a combination is invalid, or two combinations are equal.
    """
    add_working_directory_to_path()
    seed_all(0)  # an override imports the component that it names
    file = _SweepFile(config)
    by_key = file.axes() | _axes_of(words)
    if "run.dir" in by_key:
        raise UserError("run.dir cannot be set in a sweep; use --out DIR, in which each run gets its own directory")
    variants = file.variants(by_key.pop(_VARIANT, None))
    axes = sorted(by_key.values(), key=lambda axis: axis.place is None)
    count = len(variants) * math.prod(len(axis.values) for axis in axes)
    if count > MOST_RUNS:
        raise UserError(f"got {count:,} combinations, expected at most {MOST_RUNS:,}; sweep over fewer keys or values")
    found: dict[str, Combination] = {}
    for variant, values in itertools.product(variants, itertools.product(*(axis.values for axis in axes))):
        combination = file.combination(variant, list(zip(axes, values, strict=True)))
        first = found.setdefault(combination.loaded.config.model_dump_json(), combination)
        if first is not combination:
            raise UserError(
                f"got the same configuration for the runs {first.name} and {combination.name}, expected different"
                " ones; remove a repeated value, or the setting that overrides their difference"
            )
    return list(found.values())


@contextlib.contextmanager
def errors_of_run(name: str) -> Iterator[None]:
    """Add the name of a run to the message of a mistake."""
    try:
        yield
    except UserError as error:
        raise UserError(f"run {name}: {error}") from error


def _axes_of(words: Sequence[str]) -> dict[str, Axis]:
    axes: dict[str, Axis] = {}
    for axis in map(parse_axis, words):
        earlier = axes.pop(axis.key, None)
        if earlier is not None and earlier.swept:
            raise UserError(f"got {axis.key} twice, expected all its values in one list: {axis.key}=a,b,c")
        axes[axis.key] = axis
    return axes


class _SweepFile:
    """The YAML file or the recipe of a sweep."""

    def __init__(self, source: str) -> None:
        file = source if Path(source).is_file() else bundled_sweeps().get(source, source)
        self._path, self._text, self._document = read_document(file, Run)
        self._target = self._read_target()
        self._job = self._base()
        own = {key: value for key, value in self._document.data.items() if key not in _SWEEP_KEYS}
        for key in own:
            if key.partition(".")[0] not in Run.model_fields:
                known = [*_SWEEP_KEYS, *Run.model_fields]
                hint = suggestion(key, known) or f", expected one of {', '.join(known)}"
                raise ConfigError(f"{self._place((key,))}: {key}: got an unknown key{hint}")
        self._change(self._job, own, ())

    def axes(self) -> dict[str, Axis]:
        """Return the lists under `sweep`."""
        axes = {}
        for key, values in self._mapping(("sweep",), "a list for each key, as in seed: [0, 1]").items():
            if not isinstance(values, list) or not values:
                raise self._error(("sweep", key), values, "a list of values, as in seed: [0, 1]")
            axes[key] = Axis(key, [dump_value(value) for value in values], place=self._place(("sweep", key)))
        return axes

    def variants(self, chosen: Axis | None) -> Sequence[str | None]:
        """Return the names of all variants or of the chosen ones. A file without variants has one without a name."""
        names = list(self._mapping(("variants",), "overrides for each variant name, as in slow: {optimizer.lr: 0.01}"))
        if chosen is None:
            return names if names else [None]
        wanted = [value.strip("'\"") for value in chosen.values]
        for name in wanted:
            if name not in names:
                expected = f"one of {', '.join(names)}" if names else "a file with `variants`"
                raise ConfigError(f"{_VARIANT}: got {describe(name)}, expected {expected}")
        return wanted

    def combination(self, variant: str | None, values: list[tuple[Axis, str]]) -> Combination:
        """Return the job with the change of a variant and one value for each key."""
        job = _copy(self._job)
        if variant is not None:
            path = ("variants", variant)
            self._change(job, self._mapping(path, "settings, as in {optimizer.lr: 0.01}"), path)
        for axis, value in values:
            _assign(job, axis.key, value, axis.place)
        settings = {axis.key: parse(value, str).data for axis, value in values if axis.swept}
        name = _name(variant, settings)
        with errors_of_run(name):
            return Combination(name, validate(self._path, self._text, job, Run), settings, variant, self._target)

    def _read_target(self) -> Target | None:
        text = self._document.data.get("target")
        try:
            return None if text is None else Target.parse(str(text))
        except UserError as error:
            raise ConfigError(f"{self._place(('target',))}: {str(error).removeprefix('--')}") from None

    def _base(self) -> Document:
        base = self._document.data.get("base")
        if base is None:
            return Document({})
        if not isinstance(base, str):
            raise self._error(("base",), base, "a YAML file or the name of a recipe")
        beside = self._path.parent / base
        try:
            return read_document(beside if beside.is_file() else base, Run)[2]
        except ConfigError as error:
            raise ConfigError(f"{self._place(('base',))}: base: {error}") from None

    def _change(self, job: Document, change: Settings, at: KeyPath) -> None:
        """Apply the change that stands at a path of this file. Keys with dots work as on the command line."""
        sections = {key: value for key, value in change.items() if "." not in key}
        job.data = merged(job.data, copy.deepcopy(sections))
        for path, place in self._document.places.items():
            if path[: len(at)] == at:
                job.set_place(path[len(at) :], place)
        for key, value in change.items():
            if key not in sections:
                _assign(job, key, dump_value(value), self._place((*at, key)))

    def _mapping(self, path: KeyPath, expected: str) -> Settings:
        value = self._document.data
        for key in path:
            value = value.get(key)
        if value is not None and not isinstance(value, dict):
            raise self._error(path, value, expected)
        return value or {}

    def _place(self, path: KeyPath) -> str:
        return self._document.place(path)[1]

    def _error(self, path: KeyPath, value: Any, expected: str) -> ConfigError:
        return ConfigError(f"{self._place(path)}: {dotted(path)}: got {describe(value)}, expected {expected}")


def _copy(document: Document) -> Document:
    copied = Document(copy.deepcopy(document.data))
    for path, place in document.places.items():
        copied.set_place(path, place)
    return copied


def _assign(job: Document, key: str, value: str, place: str | None) -> None:
    """Apply an override. If it comes from a file, errors name its line."""
    before = dict(job.places)
    override(job, f"{key}={value}", Run)
    if place is not None:
        for path, _ in job.places.items() - before.items():
            job.set_place(path, place)


def _name(variant: str | None, settings: Settings) -> str:
    """Return a name such as `persyn_lr-0.1_seed-0`. Only values that do not begin with a word need their key."""
    parts = [variant] if variant else []
    for key, value in settings.items():
        leaves = list(flatten(value).values())
        if not isinstance(leaves[0], str):
            leaves.insert(0, key.rpartition(".")[2])
        parts.append("-".join(map(str, leaves)))
    words = [re.sub(r"[^\w.]+", "-", part, flags=re.ASCII)[:_LONGEST_PART].strip("-.") for part in parts]
    return "_".join(filter(None, words))[:_LONGEST_NAME] or "base"
