"""Loads a run's configuration with command-line options, and adds file and line to errors."""

import contextlib
import dataclasses
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from pydantic import BaseModel
from torch import nn
from torch.overrides import TorchFunctionMode

from gosgd.configs import ConfigError, Custom, LoadedConfig, import_object, load
from gosgd.configs.loader import RECIPES, recipes, validate
from gosgd.configs.user_code_location import format_user_error, is_user_error
from gosgd.configs.user_components import import_callable, signature
from gosgd.gossip.methods import METHODS, Exchange
from gosgd.gossip.methods.base import implementation
from gosgd.gossip.methods.custom_code import check_method_options
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.jobs.config_on_resume import format_override, method_switch_overrides, with_stored_settings
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.trainers.config import RunConfig, get_method_traits, options
from gosgd.trainers.data.base import Data
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import build_model, needs_forward_check
from gosgd.trainers.run_files.run_directory import RESOLVED_CONFIG_FILE, RunDirectory
from gosgd.trainers.torch_settings.rng_state import seed_all
from gosgd.utils.errors import UserError

_AUTO_CHECKPOINTS_SINCE = 13
"""The first version of the run directory whose `run.checkpoint_every: 0` is known to be the user's choice."""


class _LoadRequest(NamedTuple):
    """The inputs of `read_run_config`, kept to reload a config on resume. A piped config cannot be read twice."""

    recipe: str | None
    overrides: Sequence[str]
    workers: int | None
    given: LoadedConfig[RunConfig]  # the user's configuration, before a resumed run's settings are merged in


@dataclasses.dataclass(frozen=True)
class _ReloadableConfig(LoadedConfig[RunConfig]):
    request: _LoadRequest


def read_run_config(
    config: str, overrides: Sequence[str], workers: int | None = None, resume: str = NOT_RESUMED
) -> LoadedConfig[RunConfig]:
    """Load a configuration.

    Args:
        config: a YAML file or the name of a built-in config (recipe).
        overrides: `key=value` strings.
        workers: replaces `run.workers`.
        resume: `never`, `auto`, or the directory of an earlier run. If there is a run to resume, each key that the user
            has not set keeps its stored value, unless the user has deleted it from the file.

    Raises:
        UserError: the configuration is invalid, a user-defined class cannot be imported, there are more workers than
            `run.max_workers`, or a newer gosgd version wrote the run.
    """
    add_working_directory_to_path()
    seed_all(0)  # applying an override may import user code that draws random numbers
    if Path(config).name == RESOLVED_CONFIG_FILE:
        RunDirectory(Path(config).parent).check_version()  # otherwise a newer gosgd's config fails on unknown keys
    recipe = config if config in recipes() and not Path(config).is_file() else None
    initial_overrides = overrides
    if recipe and resume != NOT_RESUMED:
        # For now, apply only the overrides that determine the run directory. The others are applied later to the config
        # saved there, and may be invalid for the current version of the built-in config.
        initial_overrides = [
            override for override in overrides if override.partition("=")[0].strip() in ("name", "run", "run.dir")
        ]
        if any("${" in override for override in initial_overrides):
            initial_overrides = overrides
    return _resolve_request(
        _LoadRequest(recipe, overrides, workers, _load_config(config, initial_overrides, workers, resume)), resume
    )


def _load_config(
    source: str | Path, overrides: Sequence[str], workers: int | None, resume: str
) -> LoadedConfig[RunConfig]:
    known: dict[str, Any] = {} if workers is None else {"run.workers": workers}
    loaded = load(source, overrides, RunConfig, known=known)
    if loaded.config.run.dir is not None:
        return loaded
    known["run.dir"] = str(resolve_run_dir(loaded, resume))  # the default, for references to it
    return validate(loaded.path, loaded.text, loaded.document, RunConfig, known)


def reload_for_resume(loaded: LoadedConfig[RunConfig], resume: str) -> LoadedConfig[RunConfig]:
    """Return the configuration merged with the stored settings of the run that `resume` selects, if any."""
    if resume != NOT_RESUMED and isinstance(loaded, _ReloadableConfig):
        return _resolve_request(loaded.request, resume)
    return loaded


def _resolve_request(request: _LoadRequest, resume: str) -> LoadedConfig[RunConfig]:
    """Complete a parsed config: merge a resumed run's saved values, apply `--workers`, and import user classes."""
    loaded_config = request.given if resume == NOT_RESUMED else _load_resumed(request, resume)
    loaded, workers = _ReloadableConfig(**vars(loaded_config), request=request), request.workers
    run = loaded.config
    import_custom_components(loaded)
    if run.train.monitor is not None and loop_leaves_split_open(run):
        loaded = _with_validation_data_in_loop(loaded, resume)
    if workers is not None and workers != run.run.workers:
        loaded = _with_workers(loaded, workers)
    return loaded if resume == NOT_RESUMED else _keep_global_batch_size(loaded, resume)


def import_custom_components(loaded: LoadedConfig[RunConfig]) -> None:
    """Import each `module:name` object in the config, and raise one `ConfigError` that lists every failed import."""
    import_errors: dict[str, UserError] = {}
    for section, path in custom_components(loaded.config):
        seed_all(0)  # seed as the workers do, in case a user module splits its data randomly at import time
        try:
            import_object(path)
        except UserError as error:
            import_errors[f"{loaded.places[section.partition('.')[0]]}: {section}: {error}"] = error
    if import_errors:
        raise ConfigError(*import_errors) from next(iter(import_errors.values()))


def loop_leaves_split_open(run: RunConfig) -> bool:
    """Return whether a loop's function has the argument `held_out="test"`, and the user has not set it."""
    if run.loop is None or "held_out" in run.loop.options():
        return False
    parameter = signature(import_callable("function", run.loop.path, "a function")).parameters.get("held_out")
    return parameter is not None and parameter.default == "test"


def _with_validation_data_in_loop(loaded: _ReloadableConfig, resume: str) -> _ReloadableConfig:
    """Let a new run select on validation data. A stored one keeps the split that its function has chosen."""
    run = loaded.config
    if run.loop is None or (resume != NOT_RESUMED and RunDirectory(resolve_run_dir(loaded, resume)).resolved.is_file()):
        return loaded
    loop = run.loop.model_copy(update={"held_out": "validation"})
    return dataclasses.replace(loaded, config=run.model_copy(update={"loop": loop}))


def _keep_global_batch_size(loaded: _ReloadableConfig, resume: str) -> _ReloadableConfig:
    """Preserve the global batch size on resume if the worker count, batch size or gradient accumulation changes."""
    run = loaded.config
    is_built_in = isinstance(run.exchange, MethodConfig)
    if not is_built_in or not get_method_traits(run).divides_batches:
        return loaded
    directory = RunDirectory(resolve_run_dir(loaded, resume))
    stored = stored_config(directory)
    if stored is None or stored.exchange.method != run.exchange.method or run.exchange.batch_size is not None:
        return loaded
    stored_sizes, new_sizes = (
        (one.run.workers, getattr(one.data, "batch_size", None), one.train.grad_accum_steps) for one in (stored, run)
    )
    workers, batch_size, accum_steps = stored_sizes
    samples = batch_size * accum_steps if batch_size else directory.read_environment().get("samples_per_step")
    if (stored_sizes, stored.loop) == (new_sizes, run.loop) or not samples:
        return loaded
    exchange = run.exchange.model_copy(update={"batch_size": round(workers * samples)})
    return dataclasses.replace(loaded, config=run.model_copy(update={"exchange": exchange}))


def _with_workers(loaded: _ReloadableConfig, workers: int) -> _ReloadableConfig:
    run = loaded.config
    run_options = run.run.model_copy(update={"workers": workers})
    try:
        run_options.check_workers()
    except UserError as error:
        raise ConfigError(f"{loaded.path}: {error}") from None
    return dataclasses.replace(loaded, config=run.model_copy(update={"run": run_options}))


def stored_config(directory: RunDirectory) -> RunConfig | None:
    """Load the config that was last saved in a run directory, or return None if there is none.

    Raises:
        UserError: the file is invalid, or a newer gosgd version wrote the run.
    """
    directory.check_version()
    if not directory.resolved.is_file():
        return None
    run = regularizer_setup.with_legacy_defaults(load(directory.resolved, [], RunConfig).config)
    if not isinstance(run.exchange, MethodConfig):  # a user-defined algorithm has no legacy defaults to restore
        return run
    stored_keys = run.exchange.model_fields_set
    old_defaults = {key: value for key, value in run.exchange.earlier_values.items() if key not in stored_keys}
    return run.model_copy(update={"exchange": run.exchange.model_copy(update=old_defaults)})


def _load_resumed(request: _LoadRequest, resume: str) -> LoadedConfig[RunConfig]:
    """Load a configuration in which the keys that the user has not set have the values of the resumed run."""
    recipe, overrides, workers, requested = request
    directory = RunDirectory(resolve_run_dir(requested, resume))
    stored = stored_config(directory)
    if stored and stored.run.checkpoint_every == 0 and directory.check_version() < _AUTO_CHECKPOINTS_SINCE:
        # That was the default, and it loses data, so the run keeps it only if the user asks for it again.
        stored = stored.model_copy(update={"run": stored.run.model_copy(update={"checkpoint_every": "auto"})})
        if recipe is not None or requested.path.resolve() == directory.resolved.resolve():
            overrides = ["run.checkpoint_every=auto", *overrides]
            requested = requested if recipe else _load_config(requested.path, overrides, workers, resume)
    if recipe is not None:
        original_yaml = directory.read_original_config()
        if stored is None or _is_different_recipe(original_yaml, recipe):
            requested = _load_config(recipe, overrides, workers, resume)
        else:  # start from the run's saved config, so that the built-in config's values do not overwrite it
            dir_override = format_override("run.dir", str(directory.path))
            overrides = [*method_switch_overrides(stored, overrides), *overrides, dir_override]
            loaded_config = _load_config(directory.resolved, overrides, workers, resume)
            requested = dataclasses.replace(loaded_config, text=original_yaml or requested.text)
    return requested if stored is None else with_stored_settings(requested, stored, directory.file_keys())


def _is_different_recipe(text: str, recipe: str) -> bool:
    """Return whether the YAML `text` that a run was started with names a built-in config other than `recipe`."""
    name_match = re.search(r"^name: (\S+)$", text, re.MULTILINE)
    return name_match is not None and name_match[1] != recipe and name_match[1] in recipes()


def resolve_run_dir(loaded: LoadedConfig[RunConfig], resume: str) -> Path:
    """Return the run's output directory: `--resume DIR`, `run.dir`, the folder of a saved config, or runs/NAME.

    Raises:
        UserError: the home directory does not exist, or `--resume` and `run.dir` point to different directories.
    """
    run = loaded.config
    config_dir, run_dir = RunDirectory(loaded.path.parent), run.run.dir
    is_in_run_dir = loaded.path.name == RESOLVED_CONFIG_FILE and config_dir.job_number() >= 0
    if resume != NOT_RESUMED and is_in_run_dir and run_dir == load(loaded.path, [], RunConfig).config.run.dir:
        if resume == "auto":
            return config_dir.path
        run_dir = None  # ignore the stored run.dir, because the run may have been moved or copied
    candidates = [run_dir] if resume in (NOT_RESUMED, "auto") else [resume, run_dir]
    try:
        path, *other_paths = [Path(candidate).expanduser() for candidate in candidates if candidate] or [
            Path("runs") / run.name
        ]
    except RuntimeError:
        paths_text = " and ".join(filter(None, candidates))
        raise UserError(
            f"run.dir: got {paths_text}, expected a valid path: the ~ refers to a home directory that cannot be found"
        ) from None
    if other_paths and other_paths[0].resolve() != path.resolve():
        raise UserError(
            f"--resume: got {resume} and run.dir {run.run.dir}, expected one directory, because a run is resumed in"
            " place; remove run.dir, or to keep the original run, copy its directory and resume the copy"
        )
    return path


def exchange_options(loaded: LoadedConfig[RunConfig]) -> tuple[type[Exchange], MethodConfig]:
    """Return the exchange method's class and its options, validated for the number of workers."""
    with locate_errors(loaded, "exchange"):
        method = METHODS.get(loaded.config.exchange.method)
        method_config = method.Options.of(**options(loaded.config.exchange, "method"))
        check_method_options(method, method_config, loaded.config.run.workers)
    return implementation(method, method_config), method_config


def load_method_traits(loaded: LoadedConfig[RunConfig]) -> MethodTraits:
    method, exchange = exchange_options(loaded)
    return method.traits.for_job(loaded.config.exchange.method, exchange)


class _SkipMetaInitialization(TorchFunctionMode):
    """`normal_` has no effect on a meta tensor, but imports torch._dynamo, which takes two seconds."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is nn.init.normal_ and kwargs["tensor"].is_meta:
            return kwargs["tensor"]
        return func(*args, **(kwargs or {}))


def build_model_for_planning(run: RunConfig, data: Data) -> nn.Module:
    """Build the run's model for pre-launch checks, on the meta device if only the weight shapes are needed."""
    if needs_forward_check(run) or run.regularizers or any(custom_components(run)):
        return build_model(run, data)
    with torch.device("meta"), _SkipMetaInitialization():
        return build_model(run, data)


def build_flat_parameters(run: RunConfig, data: Data) -> tuple[FlatParameters, nn.Module]:
    """Build the model. Return the flattened weights that workers send to each other, and the model itself."""
    model = build_model_for_planning(run, data)
    regularizers = regularizer_setup.build(run, model, data)
    return regularizer_setup.flatten_exchanged_weights(run, model, regularizers), model


def custom_components(config: BaseModel) -> Iterator[tuple[str, str]]:
    """Yield (config section, `module:name`) for each user-defined model, dataset, optimizer, etc. in the config."""
    for name, value in config:
        entries: list[Any] = value if isinstance(value, list) else [value]
        for entry in entries:
            if isinstance(entry, Custom):
                yield name, entry.path
            if isinstance(entry, BaseModel):
                yield from ((f"{name}.{subsection}", path) for subsection, path in custom_components(entry))


@contextlib.contextmanager
def locate_errors(loaded: LoadedConfig[RunConfig], section: str | None = None) -> Iterator[None]:
    """Re-raise input errors with the place where the config `section` was set: a YAML line or a CLI override."""
    try:
        yield
    except Exception as error:
        if not is_user_error(error):
            raise
        text = format_user_error(error)
        # If the message starts with a key such as `train.steps:`, point to that key's section instead.
        if key_match := re.match(r"(train|optimizer)\.[\w.]+:", text):
            section = key_match[1]
        prefix = [str(loaded.path)] if section is None else _error_location(loaded, section, text)
        raise ConfigError(": ".join([*prefix, text])) from error


def _error_location(loaded: LoadedConfig[RunConfig], section: str, text: str) -> list[str]:
    """Return the location to show before a config error: the CLI override that caused it, or the YAML file and line."""
    section_prefix = [] if text.startswith(f"{section}.") else [section]
    for key, location in loaded.places.items():
        key_section, _, option = key.partition(".")
        if key_section == section and option:
            value = getattr(getattr(loaded.config, section), option, None)
            is_path = option.endswith(("path", "root")) and isinstance(value, str)
            if text.startswith(f"{key}:") or (is_path and str(Path(str(value).removeprefix("~"))) in text):
                return [location, *section_prefix]
    location = loaded.places[section]
    is_in_recipe = Path(location).parent == RECIPES  # a line number in a built-in config would not help the user
    return section_prefix if is_in_recipe else [location, *section_prefix]
