"""Converts the Python objects in a configuration to YAML-serializable values."""

import os
import re
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch

from gosgd.configs import import_object
from gosgd.configs.loader import dump_value
from gosgd.gossip.compression.base import Compressor
from gosgd.gossip.rules.execution.loading import is_rule_spec
from gosgd.gossip.schedules.stochastic_matrices import is_networkx_graph
from gosgd.launch.python_api.object_store import ObjectStore
from gosgd.utils.errors import UserError

_COMPONENT_SECTIONS = r"loop|data|task|model|optimizer|optimizer\.schedule|regularizers\.\d+|exchange"
_IMPORT_PATH_KEYS = rf"({_COMPONENT_SECTIONS})\.name|exchange\.(method|schedule|peers)|run\.loggers\.\d+"
"""Regex for the config keys whose value may be an import path (`module:name`)."""
_MAIN_MODULE_REFERENCE = re.compile(r"(?<![\w.])__main__:[\w.]+")


def serialize_overrides(overrides: Iterable[str] | Mapping[str, Any], store: ObjectStore) -> list[str]:
    """Convert overrides to `KEY=VALUE` strings. Raise `UserError` if a value cannot be sent to the workers."""
    if isinstance(overrides, Mapping):
        return [f"{key}={dump_value(to_yaml_value(value, str(key), store))}" for key, value in overrides.items()]
    override_strings = []
    for text in [overrides] if isinstance(overrides, str) else overrides:
        if not isinstance(text, str):
            raise UserError(f"overrides: got {text!r:.60}, expected KEY=VALUE strings or a single dictionary")
        override_strings.append(to_yaml_value(text, text.partition("=")[0], store))
    return override_strings


def to_yaml_value(value: Any, key: str, store: ObjectStore) -> Any:
    """Convert a config value to YAML-serializable form. Functions and classes become `module:name` import paths.

    Raises:
        UserError: an object cannot be pickled, or is given for a key that accepts only plain values.
    """
    if value is None or type(value) in (bool, int, float):
        return value
    if isinstance(value, str):  # resolve `__main__:name` here, because workers have a different `__main__`
        return _MAIN_MODULE_REFERENCE.sub(
            lambda match: _to_import_path(import_object(match[0]), key, store), str.__str__(value)
        )
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if re.fullmatch(_IMPORT_PATH_KEYS, key) or (key == "simulate.step_time" and callable(value)):
        return _to_import_path(value, key, store)
    if isinstance(value, Mapping):
        return {name: to_yaml_value(entry, f"{key}.{name}".removeprefix("."), store) for name, entry in value.items()}
    if key in ("exchange.rule", "exchange.rule.name") and is_rule_spec(value):
        return _to_import_path(value, key, store)
    if key in ("exchange.compress", "exchange.compress.name") and (callable(value) or isinstance(value, Compressor)):
        return _to_import_path(value, key, store)
    if re.fullmatch(_COMPONENT_SECTIONS, key):
        return {"method" if key == "exchange" else "name": _to_import_path(value, key, store)}
    if isinstance(value, np.ndarray | np.generic | torch.Tensor):
        return to_yaml_value(value.tolist(), key, store)
    if isinstance(value, list | tuple | range):
        return [to_yaml_value(entry, f"{key}.{index}", store) for index, entry in enumerate(value)]
    if key in ("regularizers", "run.loggers"):
        raise UserError(f"{key}: got {value!r:.60}, expected a list; put it in brackets")
    raise UserError(
        f"{key}: got {value!r:.60}, expected a number, text, list or dictionary; to pass any other object to your"
        " component, bind it with functools.partial"
    )


def _to_import_path(value: Any, key: str, store: ObjectStore) -> str:
    entries = value if isinstance(value, list | tuple) else [value]
    has_graphs = any(map(is_networkx_graph, entries))
    if key == "exchange.schedule" and not callable(value) and not has_graphs:
        try:
            value = np.array(value.tolist() if isinstance(value, torch.Tensor) else value, np.float64, order="C")
        except (TypeError, ValueError) as error:
            raise UserError(f"{key}: got {value!r:.60}, expected a function or a matrix of numbers: {error}") from None
    if has_graphs:  # copy NetworkX graphs to drop their cached views, so that equal graphs hash equally
        value = [entry.copy() if is_networkx_graph(entry) else entry for entry in entries]
    try:
        return store.import_path_for(value)
    except OSError:
        raise
    except Exception as error:  # pickling can raise any exception type
        raise UserError(
            f"{key}: got {value!r:.60}, which cannot be sent to the workers ({error}); create that value inside the"
            " function, or move the function into a module"
        ) from error
