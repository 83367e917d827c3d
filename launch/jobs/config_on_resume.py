"""Merges a resumed run's stored settings with the new configuration, and reports what changed."""

import copy
import dataclasses
import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from pydantic import BaseModel, ValidationError

from gosgd.configs import ConfigError, Custom, LoadedConfig
from gosgd.configs.error_messages import collect_problems
from gosgd.configs.loader import flatten
from gosgd.configs.references import escape_references
from gosgd.gossip.methods import METHODS
from gosgd.trainers.config import RunConfig
from gosgd.trainers.optim.parameter_patterns import GroupOptions
from gosgd.utils.errors import KeyPath, dotted

_RUN_DIR_KEY = "run.dir"  # never restored on resume, because the run may have been moved or copied


def format_override(key: str, value: Any) -> str:
    return f"{key}={_to_json(escape_references(value))}"


def with_stored_settings(
    given: LoadedConfig[RunConfig], stored: RunConfig, file_keys: Collection[str] = ()
) -> LoadedConfig[RunConfig]:
    """When resuming, give every config key that the user has not set its value from the saved run, not the default.

    Args:
        file_keys: the keys that the user's file had before. If one is unset now, the user has deleted it, and it gets
            its default.

    Raises:
        ConfigError: a stored value conflicts with a value that the user has set.
    """
    raw_config = copy.deepcopy(given.data)
    for (*parents, name), stored_path, value in _unset_options(given.config, stored, (), ()):
        if dotted(stored_path) in file_keys:
            continue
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
    return dataclasses.replace(given, config=config, data=raw_config)


def _unset_options(
    requested: BaseModel, stored: BaseModel, path: KeyPath, stored_path: KeyPath
) -> Iterator[tuple[KeyPath, KeyPath, Any]]:
    """Yield (key path, stored key path, stored value) for each option in a section that the user has not set."""
    explicit_keys = set(requested.model_fields_set)
    alternatives = getattr(requested, "alternatives", ())
    if any(name in explicit_keys and getattr(requested, name) is not None for name in alternatives):
        explicit_keys.update(alternatives)  # e.g. if the user sets `epochs`, do not restore the saved `steps`
    stored_values = stored.model_dump()
    for name in _shared_options(requested, stored):
        value, stored_value = getattr(requested, name, None), getattr(stored, name)
        if name in explicit_keys or _is_same_component(value, stored_value):
            for key, stored_key, section, stored_section in _pair_sections(name, value, stored_value):
                yield from _unset_options(section, stored_section, (*path, *key), (*stored_path, *stored_key))
        else:
            yield (*path, name), (*stored_path, name), stored_values[name]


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


def _pair_sections(name: str, requested: Any, stored: Any) -> Iterator[tuple[KeyPath, KeyPath, BaseModel, BaseModel]]:
    """Yield the new and saved key paths and sections. List entries, e.g. regularizers, are paired by type."""
    if isinstance(requested, BaseModel) and isinstance(stored, BaseModel):
        yield (name,), (name,), requested, stored
    elif isinstance(requested, list) and isinstance(stored, list):
        unpaired = dict(enumerate(stored))
        for index, entry in enumerate(requested):
            stored_index = next((key for key, other in unpaired.items() if _is_same_component(entry, other)), None)
            if stored_index is not None:
                yield (name, index), (name, stored_index), entry, unpaired.pop(stored_index)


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
