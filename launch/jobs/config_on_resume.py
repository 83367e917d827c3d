"""The stored settings of a resumed run: which ones a job keeps, and which ones it changes."""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Iterator, Sequence
from typing import Any

from pydantic import BaseModel, ValidationError

from gosgd.configs import ConfigError, Custom, LoadedConfig
from gosgd.configs.error_messages import problems
from gosgd.configs.loader import flatten
from gosgd.configs.references import escaped
from gosgd.gossip.methods import METHODS
from gosgd.trainers.config import RunConfig
from gosgd.trainers.optim.parameter_patterns import GroupOptions
from gosgd.trainers.run_files.run_directory import RESOLVED
from gosgd.utils.errors import KeyPath, clip, dotted

_LOCATION = "run.dir"
"""The only key that is not a setting of the training: the run may have been moved or copied."""


def assignment(key: str, value: Any) -> str:
    """The override that gives a key this value."""
    return f"{key}={_text(escaped(value))}"


def with_stored_settings(given: LoadedConfig[RunConfig], stored: RunConfig) -> LoadedConfig[RunConfig]:
    """A configuration in which each key that the user has not set has its stored value instead of the default.

    Raises:
        ConfigError: a stored value does not fit one that the user has set.
    """
    data = copy.deepcopy(given.data)
    for (*parents, name), value in _unset(given.config, stored, ()):
        section: Any = data
        options: Any = given.config
        for parent in parents:
            options = options[parent] if isinstance(parent, int) else getattr(options, parent)
            if isinstance(parent, str) and not isinstance(section.setdefault(parent, {}), dict | list):
                section[parent] = options.model_dump(exclude_unset=True)  # a short form, such as `lora: 8`
            section = section[parent]
        if dotted((*parents, name)) != _LOCATION:
            section[name] = value
    try:
        config = RunConfig.model_validate_json(json.dumps(data, default=str))
    except ValidationError as error:
        place = f"{given.path} with the stored settings of the run"
        raise ConfigError(*(f"{place}: {problem.text}" for problem in problems(error, RunConfig))) from None
    # The run's own file lacks only the keys of later releases, so the user has deleted nothing.
    kept = [] if given.path.name == RESOLVED else _kept_settings_warnings(given.config, config)
    return dataclasses.replace(given, config=config, data=data, warnings=[*given.warnings, *kept])


def _kept_settings_warnings(given: RunConfig, resumed: RunConfig) -> list[str]:
    """Name what a new run would do differently, because deleting a key from the file looks like an ablation.

    The section `run` is left out: `--workers` and the intervals of logs are rarely repeated in a resume.
    """
    new, kept = (flatten(one.model_dump(mode="json", exclude={"run"})) for one in (given, resumed))
    differences = [f"{key}={_text(value)}" for key, value in kept.items() if value != new.get(key)]
    if not differences:
        return []
    return [f"the run keeps its stored {clip(', '.join(differences), 300)}; to change a setting, give it a value"]


def _unset(given: BaseModel, stored: BaseModel, path: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    """Key and stored value of each option of a section that the user has not set."""
    chosen = set(given.model_fields_set)
    alternatives = getattr(given, "alternatives", ())
    if any(name in chosen and getattr(given, name) is not None for name in alternatives):
        chosen.update(alternatives)  # `train.epochs` replaces a stored `train.steps`
    stored_values = stored.model_dump()
    for name in _shared_options(given, stored):
        value, stored_value = getattr(given, name, None), getattr(stored, name)
        if name in chosen or _is_same_component(value, stored_value):
            for key, section, stored_section in _sections(name, value, stored_value):
                yield from _unset(section, stored_section, (*path, *key))
        else:
            yield (*path, name), stored_values[name]


def _shared_options(given: BaseModel, stored: BaseModel) -> list[str]:
    """The options of a stored section that also apply to the given one, which may be of another component."""
    if _is_same_component(given, stored):
        return [name for name, _ in stored]  # with the arguments of a custom component
    fields, stored_fields = type(given).model_fields, type(stored).model_fields
    shared = [name for name in fields if name in stored_fields]
    return [name for name in shared if fields[name].annotation == stored_fields[name].annotation]


def _is_same_component(given: Any, stored: Any) -> bool:
    if isinstance(given, Custom) and isinstance(stored, Custom):
        return given.path == stored.path
    if isinstance(given, GroupOptions) and isinstance(stored, GroupOptions):
        return given.match == stored.match
    return isinstance(given, BaseModel) and type(given) is type(stored)


def _sections(name: str, given: Any, stored: Any) -> Iterator[tuple[KeyPath, BaseModel, BaseModel]]:
    """The sections in a value with their stored counterparts. Entries of lists must be of the same component."""
    if isinstance(given, BaseModel) and isinstance(stored, BaseModel):
        yield (name,), given, stored
    elif isinstance(given, list) and isinstance(stored, list):
        unmatched = list(stored)
        for index, entry in enumerate(given):
            same = next((other for other in unmatched if _is_same_component(entry, other)), None)
            if same is not None:
                unmatched.remove(same)
                yield (name, index), entry, same


def defaults_of_new_method(stored: RunConfig, overrides: Sequence[str]) -> list[str]:
    """Overrides for the options that the stored method left null, but the method in the overrides needs.

    For example, `persyn` with `tau` stores `rho: null`, which `gosgd` refuses.
    """
    assigned = {key.strip(): value.strip() for key, _, value in (one.partition("=") for one in overrides)}
    method = assigned.get("exchange.method")
    if method not in METHODS.names():
        return []
    fields = METHODS.config(method).model_fields
    unused = [name for name, value in stored.exchange if value is None and name in fields]
    return [assignment(f"exchange.{name}", fields[name].default) for name in unused if fields[name].default is not None]


def changed_settings(stored: RunConfig, run: RunConfig) -> list[str]:
    """One sentence for each key whose value differs from the stored one."""
    before, after = (flatten(one.model_dump(mode="json")) for one in (stored, run))
    sentences = []
    for key, value in after.items():
        if key not in before:
            sentences.append(f"{key} is new, with {_text(value)}")
        elif value != before[key] and key != _LOCATION:
            sentences.append(f"{key} changes from {_text(before[key])} to {_text(value)}")
    for key, value in before.items():
        if key not in after:
            sentences.append(f"{key} no longer applies; it was {_text(value)}")
    return sentences


def _text(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
