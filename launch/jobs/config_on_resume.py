"""Merges a resumed run's stored settings with the new configuration, and reports what changed."""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Iterator, Sequence
from typing import Any

from pydantic import BaseModel, ValidationError

from gosgd.configs import ConfigError, Custom, LoadedConfig
from gosgd.configs.error_messages import collect_problems
from gosgd.configs.loader import flatten
from gosgd.configs.references import escape_references
from gosgd.gossip.methods import METHODS
from gosgd.trainers.config import RunConfig
from gosgd.trainers.optim.parameter_patterns import GroupOptions
from gosgd.trainers.run_files.run_directory import RESOLVED_CONFIG_FILE
from gosgd.utils.errors import KeyPath, clip, dotted

_RUN_DIR_KEY = "run.dir"  # never restored on resume, because the run may have been moved or copied


def format_override(key: str, value: Any) -> str:
    return f"{key}={_to_json(escape_references(value))}"


def with_stored_settings(given: LoadedConfig[RunConfig], stored: RunConfig) -> LoadedConfig[RunConfig]:
    """When resuming, give every config key that the user has not set its value from the saved run, not the default.

    Raises:
        ConfigError: a stored value conflicts with a value that the user has set.
    """
    raw_config = copy.deepcopy(given.data)
    for (*parents, name), value in _unset_options(given.config, stored, ()):
        section: Any = raw_config
        options: Any = given.config
        for parent in parents:
            options = options[parent] if isinstance(parent, int) else getattr(options, parent)
            if isinstance(parent, str) and not isinstance(section.setdefault(parent, {}), dict | list):
                section[parent] = options.model_dump(exclude_unset=True)  # expand shorthand such as `lora: 8`
            section = section[parent]
        if dotted((*parents, name)) != _RUN_DIR_KEY:
            section[name] = value
    try:
        config = RunConfig.model_validate_json(json.dumps(raw_config, default=str))
    except ValidationError as error:
        source = f"{given.path} with the stored settings of the run"
        raise ConfigError(*(f"{source}: {problem.text}" for problem in collect_problems(error, RunConfig))) from None
    # No warning is needed if the user passed the run's own saved config, which omits only newly introduced keys.
    notices = [] if given.path.name == RESOLVED_CONFIG_FILE else _kept_settings_warnings(given.config, config)
    return dataclasses.replace(given, config=config, data=raw_config, warnings=[*given.warnings, *notices])


def _kept_settings_warnings(requested: RunConfig, resumed: RunConfig) -> list[str]:
    """Warn that keys omitted on resume keep their saved values, since the user may expect them to reset to defaults.

    The `run` section is excluded, because users rarely repeat `--workers` or logging intervals when resuming.
    """
    new, restored = (flatten(config.model_dump(mode="json", exclude={"run"})) for config in (requested, resumed))
    differences = [f"{key}={_to_json(value)}" for key, value in restored.items() if value != new.get(key)]
    if not differences:
        return []
    return [f"the run keeps its stored {clip(', '.join(differences), 300)}; to change a setting, give it a value"]


def _unset_options(requested: BaseModel, stored: BaseModel, path: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    """Yield (key path, stored value) for each option in a section that the user has not set."""
    explicit_keys = set(requested.model_fields_set)
    alternatives = getattr(requested, "alternatives", ())
    if any(name in explicit_keys and getattr(requested, name) is not None for name in alternatives):
        explicit_keys.update(alternatives)  # e.g. if the user sets `epochs`, do not restore the saved `steps`
    stored_values = stored.model_dump()
    for name in _shared_options(requested, stored):
        value, stored_value = getattr(requested, name, None), getattr(stored, name)
        if name in explicit_keys or _is_same_component(value, stored_value):
            for key, section, stored_section in _pair_sections(name, value, stored_value):
                yield from _unset_options(section, stored_section, (*path, *key))
        else:
            yield (*path, name), stored_values[name]


def _shared_options(requested: BaseModel, stored: BaseModel) -> list[str]:
    """Return the saved options that the new config section also accepts, even if it names, say, another optimizer."""
    if _is_same_component(requested, stored):
        return [name for name, _ in stored]  # also yields the free-form arguments of user-defined classes
    fields, stored_fields = type(requested).model_fields, type(stored).model_fields
    not_shared = [name for section in (requested, stored) for name in getattr(section, "not_shared", ())]
    shared_names = [name for name in fields if name in stored_fields and name not in not_shared]
    return [name for name in shared_names if fields[name].annotation == stored_fields[name].annotation]


def _is_same_component(requested: Any, stored: Any) -> bool:
    if isinstance(requested, Custom) and isinstance(stored, Custom):
        return requested.path == stored.path
    if isinstance(requested, GroupOptions) and isinstance(stored, GroupOptions):
        return requested.match == stored.match
    return isinstance(requested, BaseModel) and type(requested) is type(stored)


def _pair_sections(name: str, requested: Any, stored: Any) -> Iterator[tuple[KeyPath, BaseModel, BaseModel]]:
    """Yield (key path, new section, saved section). List entries, e.g. regularizers, are paired by type, not index."""
    if isinstance(requested, BaseModel) and isinstance(stored, BaseModel):
        yield (name,), requested, stored
    elif isinstance(requested, list) and isinstance(stored, list):
        stored_entries = list(stored)
        for index, entry in enumerate(requested):
            stored_entry = next((other for other in stored_entries if _is_same_component(entry, other)), None)
            if stored_entry is not None:
                stored_entries.remove(stored_entry)
                yield (name, index), entry, stored_entry


def method_switch_overrides(stored: RunConfig, overrides: Sequence[str]) -> list[str]:
    """If a resumed run changes `exchange.method`, return overrides that reset saved null options to their defaults.

    An option that the old method left null may be required by the new method, such as the gossip rate `rho`.
    """
    new_values = {key.strip(): value.strip() for key, _, value in (override.partition("=") for override in overrides)}
    method = new_values.get("exchange.method")
    if method not in METHODS.names() or method == stored.exchange.method:
        return []
    fields = METHODS.config(method).model_fields
    unset = [name for name, value in stored.exchange if value is None and name in fields]
    return [
        format_override(f"exchange.{name}", fields[name].default) for name in unset if fields[name].default is not None
    ]


def changed_settings(stored: RunConfig, run: RunConfig) -> list[str]:
    """Return a message for each config key that differs between the saved run and the job that resumes it."""
    old_values, new_values = (flatten(config.model_dump(mode="json")) for config in (stored, run))
    messages = []
    for key, value in new_values.items():
        if key not in old_values:
            messages.append(f"{key} is new, with {_to_json(value)}")
        elif value != old_values[key] and key != _RUN_DIR_KEY:
            messages.append(f"{key} changes from {_to_json(old_values[key])} to {_to_json(value)}")
    for key, value in old_values.items():
        if key not in new_values:
            messages.append(f"{key} no longer applies; it was {_to_json(value)}")
    return messages


def _to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
