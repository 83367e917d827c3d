"""Resolves the `schedule` option to a function that returns the mixing matrix of each exchange."""

import inspect
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from gosgd.configs.user_code_location import format_user_error
from gosgd.configs.user_components import check_call, import_object, signature
from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.periods import ScheduleEndedError
from gosgd.gossip.schedules.graphs import GRAPH_NAMES, PERIODIC_GRAPHS, RANDOM_GRAPHS
from gosgd.gossip.schedules.matrix_files import MATRIX_SUFFIXES, read_matrices
from gosgd.gossip.schedules.stochastic_matrices import as_array, is_networkx_graph, to_mixing_op
from gosgd.utils.errors import UserError, suggestion

_MAX_CACHED_MATRICES = 16
_MAX_WORKERS = 4096
"""Mixing matrices are dense, so one for this many workers takes 134 MB."""


class FixedMatrices:
    """A constant mixing matrix [n, n], or a stack [T, n, n] that is used cyclically."""

    def __init__(self, name: str, given: Any, workers: int) -> None:
        array = as_array(given, name, workers)
        matrices = array if array.ndim == 3 and len(array) else [array]
        self.moves = [
            to_mixing_op(matrix, workers, f"{name}, matrix {index + 1}" if len(matrices) > 1 else name)
            for index, matrix in enumerate(matrices)
        ]

    def __call__(self, index: int) -> Mix:
        return self.moves[index % len(self.moves)]


class MatrixFunction:
    """Wraps a topology function that returns each exchange's mixing matrix or None, passing `seed` if it needs one."""

    def __init__(
        self, name: str, function: Callable[..., Any], options: Mapping[str, Any], workers: int, seed: int
    ) -> None:
        function_signature = signature(function)
        try:
            function_signature.bind_partial(0, workers)
        except TypeError:
            raise UserError(
                f"schedule {name!r}: got the parameters {function_signature}, expected (step, workers)"
            ) from None
        self.parameters = function_signature.parameters
        needs_seed = "seed" in list(self.parameters)[2:] and self.parameters["seed"].default is inspect.Parameter.empty
        self._options = {**options, "seed": seed} if needs_seed else options
        check_call("schedule", name, function, 0, workers, **self._options)
        self._name, self._function, self._workers = name, function, workers
        self._op_cache: dict[tuple[tuple[int, ...], bytes], Mix] = {}  # avoids validating repeated matrices again

    def __call__(self, index: int) -> Mix | None:
        error_prefix = f"{self._name}, step {index}"
        try:
            raw_matrix = self._function(index, self._workers, **self._options)
        except Exception as error:  # the user's function may raise anything
            error_class = ScheduleEndedError if index and isinstance(error, LookupError | StopIteration) else UserError
            raise error_class(f"{error_prefix}: {type(error).__name__}: {format_user_error(error)}") from error
        if raw_matrix is None:
            return None
        array = as_array(raw_matrix, error_prefix, self._workers)
        key = array.shape, array.tobytes()
        op = self._op_cache.get(key) or to_mixing_op(array, self._workers, error_prefix)
        if len(self._op_cache) < _MAX_CACHED_MATRICES:
            self._op_cache[key] = op
        return op


def is_explicit_topology(schedule: Any) -> bool:
    """Return whether the topology is given as explicit matrices or networkx graphs, rather than a name or function."""
    return isinstance(schedule, np.ndarray | Tensor | list | tuple) or is_networkx_graph(schedule)


def schedule_name(schedule: Any) -> str:
    return schedule if isinstance(schedule, str) else getattr(schedule, "__name__", "schedule")


def takes_option(schedule: Any, key: str) -> bool:
    """Return whether `schedule` is a function, or the import path of one, that accepts the keyword argument `key`."""
    if isinstance(schedule, str) and ":" in schedule and not schedule.lower().endswith(MATRIX_SUFFIXES):
        schedule = import_object(schedule)
    parameters = signature(schedule).parameters.values() if callable(schedule) else ()
    return any(parameter.name == key or parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)


def is_topology_name(name: str) -> bool:
    """Return whether `name` refers to a topology rather than, for example, a custom `Exchange` class."""
    if name in GRAPH_NAMES or name.lower().endswith(MATRIX_SUFFIXES):
        return True
    topology = import_object(name) if ":" in name else None
    return is_explicit_topology(topology) or (callable(topology) and not isinstance(topology, type))


def load_topology(schedule: Any, options: Mapping[str, Any], workers: int, seed: int) -> FixedMatrices | MatrixFunction:
    """Return a function that maps an exchange index to its mixing operation.

    Raises `UserError` if the schedule is unknown, or incompatible with the options or the number of workers.
    """
    name = schedule_name(schedule)
    topology = resolve_topology(schedule, workers) if isinstance(schedule, str) else schedule
    if callable(topology):
        return MatrixFunction(name, topology, options, workers, seed)
    if not is_explicit_topology(topology):
        raise UserError(
            f"schedule {name!r} is a {type(topology).__name__}, expected a function of step and workers, or an array"
        )
    if options:
        key = next(iter(options))
        known_keys = "schedule", "tau", "overlap_steps", "blocks", "rule", "timeout_s", "local", "trace"
        raise UserError(
            f"got unknown key {key!r} for {name}, expected {', '.join(known_keys[:-1])} or {known_keys[-1]};"
            f" only a custom function accepts additional keys{suggestion(key, known_keys)}"
        )
    return FixedMatrices(name, topology, workers)


def resolve_topology(name: str, workers: int) -> Any:
    """Resolve a graph name, file path or import path to matrices or a matrix function."""
    if workers > _MAX_WORKERS:
        raise UserError(f"{name}: got {workers:,} workers, expected at most {_MAX_WORKERS:,} for a topology; use fewer")
    if name in PERIODIC_GRAPHS:
        return PERIODIC_GRAPHS[name](workers)
    if name in RANDOM_GRAPHS:
        return RANDOM_GRAPHS[name]
    if name.lower().endswith(MATRIX_SUFFIXES):
        return read_matrices(Path(os.path.expanduser(name)), workers)  # noqa: PTH111 (pathlib raises for unknown users)
    if ":" in name:
        return import_object(name)
    raise UserError(
        f"got unknown schedule {name!r}, expected one of {', '.join(GRAPH_NAMES)}, a .npy or .csv file, an edge"
        f" list, or 'package.module:function'{suggestion(name, GRAPH_NAMES)}"
    )
