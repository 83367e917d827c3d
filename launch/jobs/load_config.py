"""Loads a run's configuration with command-line options, and adds file and line to errors."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from pydantic import BaseModel
from torch import nn

from gosgd.configs import ConfigError, Custom, LoadedConfig, import_object, load
from gosgd.configs.loader import RECIPES, recipes
from gosgd.configs.user_code_location import is_mistake, message
from gosgd.gossip.methods import METHODS, Exchange
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.jobs.config_on_resume import assignment, defaults_of_new_method, with_stored_settings
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.trainers.config import RunConfig, method_kind_of_run, options
from gosgd.trainers.data.base import Data
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.train_step import build_model, needs_check
from gosgd.trainers.run_files.run_directory import RESOLVED, RunDirectory
from gosgd.trainers.torch_settings.rng_state import seed_all
from gosgd.utils.errors import UserError


class _Request(NamedTuple):
    """The arguments of `read`, and what it has loaded: a file may be a pipe, which can be read only once."""

    recipe: str | None
    overrides: Sequence[str]
    workers: int | None
    given: LoadedConfig[RunConfig]


@dataclasses.dataclass(frozen=True)
class _Requested(LoadedConfig[RunConfig]):
    request: _Request


def read(
    config: str, overrides: Sequence[str], workers: int | None = None, resume: str = NOT_RESUMED
) -> LoadedConfig[RunConfig]:
    """Load a configuration.

    Args:
        config: a YAML file or the name of a recipe.
        overrides: `key=value` each.
        workers: replaces `run.workers`.
        resume: `never`, `auto`, or the directory of an earlier run. If there is a run to resume, each key that the user
            has not set keeps its stored value.

    Raises:
        UserError: the configuration is invalid, a custom component is not found, there are more workers than
            `run.max_workers`, or a later release wrote the run.
    """
    add_working_directory_to_path()
    seed_all(0)  # an override imports the component that it names
    if Path(config).name == RESOLVED:
        RunDirectory(Path(config).parent).check_version()  # otherwise its new keys would be reported as mistakes
    recipe = config if config in recipes() and not Path(config).is_file() else None
    first = overrides
    if recipe and resume != NOT_RESUMED:
        # These locate the run. The others may fit only its stored configuration, because recipes change.
        first = [one for one in overrides if one.partition("=")[0].strip() in ("name", "run", "run.dir")]
        if any("${" in one for one in first):
            first = overrides
    return _complete(_Request(recipe, overrides, workers, _load(config, first, workers)), resume)


def _load(source: str | Path, overrides: Sequence[str], workers: int | None) -> LoadedConfig[RunConfig]:
    return load(source, overrides, RunConfig, known={} if workers is None else {"run.workers": workers})


def for_resuming(loaded: LoadedConfig[RunConfig], resume: str) -> LoadedConfig[RunConfig]:
    """The configuration that `read` would have returned with this value of `resume`."""
    if resume != NOT_RESUMED and isinstance(loaded, _Requested):
        return _complete(loaded.request, resume)
    return loaded


def _complete(request: _Request, resume: str) -> LoadedConfig[RunConfig]:
    """Add the stored settings and the number of workers, and import the custom components."""
    found = request.given if resume == NOT_RESUMED else _load_resumed(request, resume)
    loaded, workers = _Requested(**vars(found), request=request), request.workers
    run = loaded.config
    import_custom_components(loaded)
    if workers is not None and workers != run.run.workers:
        loaded = _with_workers(loaded, workers)
    return loaded if resume == NOT_RESUMED else _with_stored_whole_batch(loaded, resume)


def import_custom_components(loaded: LoadedConfig[RunConfig]) -> None:
    """Import the user's components.

    Raises:
        UserError: one is not found.
    """
    failures: dict[str, UserError] = {}
    for section, path in custom_components(loaded.config):
        seed_all(0)  # as in the workers: a module may split its data when it is imported
        try:
            import_object(path)
        except UserError as error:
            failures[f"{loaded.places[section.partition('.')[0]]}: {section}: {error}"] = error
    if failures:
        raise ConfigError(*failures) from next(iter(failures.values()))


def _with_stored_whole_batch(loaded: _Requested, resume: str) -> _Requested:
    """Keep the samples of a step of all workers, if they divide a batch and their number or passes change."""
    run = loaded.config
    is_built_in = isinstance(run.exchange, MethodConfig)
    if not is_built_in or not method_kind_of_run(run).divides_batches:
        return loaded
    directory = RunDirectory(run_folder(loaded, resume))
    stored = stored_config(directory)
    if stored is None or stored.exchange.method != run.exchange.method or run.exchange.batch_size is not None:
        return loaded
    before, now = ((one.run.workers, one.data.batch_size, one.train.grad_accum_steps) for one in (stored, run))
    workers, batch_size, passes = before
    samples = batch_size * passes if batch_size else directory.read_environment().get("samples_per_step")
    if before == now or not samples:
        return loaded
    exchange = run.exchange.model_copy(update={"batch_size": round(workers * samples)})
    return dataclasses.replace(loaded, config=run.model_copy(update={"exchange": exchange}))


def _with_workers(loaded: _Requested, workers: int) -> _Requested:
    run = loaded.config
    asked_for = run.run.model_copy(update={"workers": workers})
    try:
        asked_for.check_workers()
    except UserError as error:
        raise ConfigError(f"{loaded.path}: {error}") from None
    return dataclasses.replace(loaded, config=run.model_copy(update={"run": asked_for}))


def stored_config(directory: RunDirectory) -> RunConfig | None:
    """The configuration of the last job of a run; None if no job has used the directory.

    Raises:
        UserError: the file is invalid, or a later release wrote the run.
    """
    directory.check_version()
    if not directory.resolved.is_file():
        return None
    run = regularizer_setup.with_earlier_values(load(directory.resolved, [], RunConfig).config)
    if not isinstance(run.exchange, MethodConfig):  # a method of the user
        return run
    stored_keys = run.exchange.model_fields_set
    missing = {key: value for key, value in run.exchange.earlier_values.items() if key not in stored_keys}
    return run.model_copy(update={"exchange": run.exchange.model_copy(update=missing)})


def _load_resumed(request: _Request, resume: str) -> LoadedConfig[RunConfig]:
    """Load a configuration in which the keys that the user has not set have the values of the resumed run."""
    recipe, overrides, workers, given = request
    directory = RunDirectory(run_folder(given, resume))
    stored = stored_config(directory)
    if recipe is not None:
        text = directory.given_config()
        if stored is None or _is_of_another_recipe(text, recipe):
            given = _load(recipe, overrides, workers)
        else:  # the user has not set the values of a recipe
            folder = assignment("run.dir", str(directory.path))
            found = _load(directory.resolved, [*defaults_of_new_method(stored, overrides), *overrides, folder], workers)
            given = dataclasses.replace(found, text=text or given.text)
    return given if stored is None else with_stored_settings(given, stored)


def _is_of_another_recipe(text: str, recipe: str) -> bool:
    """Whether the configuration with which a run was started is that of another recipe."""
    name = re.search(r"^name: (\S+)$", text, re.MULTILINE)
    return name is not None and name[1] != recipe and name[1] in recipes()


def run_folder(loaded: LoadedConfig[RunConfig], resume: str) -> Path:
    """Path of the run directory: `--resume DIR`, `run.dir`, that of a run whose configuration is given, or runs/NAME.

    Raises:
        UserError: the home directory does not exist, or `--resume` and `run.dir` name two directories.
    """
    run = loaded.config
    own, where = RunDirectory(loaded.path.parent), run.run.dir
    of_a_run = loaded.path.name == RESOLVED and own.job_number() >= 0  # otherwise the file is a copy
    if resume != NOT_RESUMED and of_a_run and where == load(loaded.path, [], RunConfig).config.run.dir:
        if resume == "auto":
            return own.path
        where = None  # the run may have been moved or copied since
    given = [where] if resume in (NOT_RESUMED, "auto") else [resume, where]
    try:
        path, *others = [Path(one).expanduser() for one in given if one] or [Path("runs") / run.name]
    except RuntimeError:
        got = " and ".join(filter(None, given))
        raise UserError(
            f"run.dir: got {got}, expected a valid path: the ~ refers to a home directory that cannot be found"
        ) from None
    if others and others[0].resolve() != path.resolve():
        raise UserError(
            f"--resume: got {resume} and run.dir {run.run.dir}, expected one directory, because a run is resumed in"
            " place; remove run.dir, or to keep the original run, copy its directory and resume the copy"
        )
    return path


def exchange_options(loaded: LoadedConfig[RunConfig]) -> tuple[type[Exchange], MethodConfig]:
    """Class and options of the exchange method, checked for the number of workers.

    Raises:
        UserError: an option is invalid.
    """
    with locate_errors(loaded, "exchange"):
        method = METHODS.get(loaded.config.exchange.method)
        given = method.Options.of(**options(loaded.config.exchange, "method"))
        given.check(loaded.config.run.workers)
    return method.variant(given), given


def method_kind_of(loaded: LoadedConfig[RunConfig]) -> MethodTraits:
    """Return how the processes of the exchange method are started and restarted."""
    method, exchange = exchange_options(loaded)
    return method.supervision(loaded.config.exchange.method, exchange)


def planned_model(run: RunConfig, data: Data) -> nn.Module:
    """The model of a run, without memory for its weights if only their sizes matter."""
    sizes_suffice = not (needs_check(run) or run.regularizers or any(custom_components(run)))
    with torch.device("meta") if sizes_suffice else contextlib.nullcontext():
        return build_model(run, data)


def exchanged_weights(run: RunConfig, data: Data) -> tuple[FlatParameters, nn.Module]:
    """The weights that a worker exchanges, and its model."""
    model = planned_model(run, data)
    regularizers = regularizer_setup.build(run, model, data)
    return regularizer_setup.exchanged_vector(run, model, regularizers), model


def custom_components(config: BaseModel) -> Iterator[tuple[str, str]]:
    """Section and import path of every custom component."""
    for name, value in config:
        entries: list[Any] = value if isinstance(value, list) else [value]
        for entry in entries:
            if isinstance(entry, Custom):
                yield name, entry.path
            if isinstance(entry, BaseModel):
                yield from ((f"{name}.{inner}", path) for inner, path in custom_components(entry))


@contextlib.contextmanager
def locate_errors(loaded: LoadedConfig[RunConfig], section: str | None = None) -> Iterator[None]:
    """Prefix user errors with the file and line of a section, or with the override that set it."""
    try:
        yield
    except Exception as error:
        if not is_mistake(error):
            raise
        text = message(error)
        if named := re.match(r"(train|optimizer)\.[\w.]+:", text):  # some keys can only be checked with the model
            section = named[1]
        where = [str(loaded.path)] if section is None else _place_in_section(loaded, section, text)
        raise ConfigError(": ".join([*where, text])) from error


def _place_in_section(loaded: LoadedConfig[RunConfig], section: str, text: str) -> list[str]:
    """The override whose key or path an error names, else the place of the section unless it is in a recipe."""
    name = [] if text.startswith(f"{section}.") else [section]
    for key, place in loaded.places.items():
        of_section, _, option = key.partition(".")
        if of_section == section and option:
            value = getattr(getattr(loaded.config, section), option, None)
            is_path = option.endswith(("path", "root")) and isinstance(value, str)
            if text.startswith(f"{key}:") or (is_path and str(Path(str(value).removeprefix("~"))) in text):
                return [place, *name]
    place = loaded.places[section]
    is_in_recipe = Path(place).parent == RECIPES  # the user has not written it, and cannot correct it
    return name if is_in_recipe else [place, *name]
