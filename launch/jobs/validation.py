"""`gosgd validate`: the checks of `gosgd train` that do not depend on the host."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from gosgd.configs import ConfigError, LoadedConfig, load
from gosgd.configs.loader import RECIPES
from gosgd.launch.errors import print_message
from gosgd.launch.jobs.yaml_plan import (
    build_components,
    check_settings,
    print_component_notices,
    print_config_warnings,
    run_checks,
    visible_gpu_count,
)
from gosgd.regularizers import Regularizer
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import FilesConfig
from gosgd.trainers.data.files.downloads import MissingFilesError


def validate(loaded: LoadedConfig[RunConfig], skip_data: bool) -> None:
    """Validate a config without training. Print any warnings, and the layers that each regularizer applies to.

    Raises:
        UserError: `gosgd train` would reject the job on any host that has the same files.
    """
    run = loaded.config
    if run.loop is not None:
        _, exchange = check_settings(loaded)
        run_checks(loaded, exchange, None, run.train.steps)
        print_config_warnings(loaded, exchange)
        print_message(f"the options match the signature of {run.loop.path}, which has not been called")
        return
    skip_reason = "--skip-data" if skip_data else _describe_missing_recipe_data(loaded)
    if skip_reason is None:
        try:
            components = build_components(_without_download(loaded), accelerators=visible_gpu_count(run) > 0)
        except ConfigError as error:
            if not isinstance(error.__cause__, MissingFilesError):
                raise
            skip_reason = error.__cause__.search_details
        else:
            run_checks(loaded, components.exchange, components, components.steps)
            print_component_notices(run, components)
            print_config_warnings(loaded, components.exchange)
            for line in format_regularized_layers(run, components.regularizers):
                print(line)
            return
    _, exchange = check_settings(loaded)
    run_checks(loaded, exchange, None, run.train.steps)
    print_config_warnings(loaded, exchange)
    print_message(f"warning: the data and the model were not checked ({skip_reason})")


def _describe_missing_recipe_data(loaded: LoadedConfig[RunConfig]) -> str | None:
    """Return a message if a built-in config still points to its placeholder data path and that path does not exist."""
    if loaded.path.parent != RECIPES:
        return None
    recipe_data_config = load(loaded.path, [], RunConfig).config.data
    for key in ("path", "root"):
        path = getattr(loaded.config.data, key, None)
        if path is not None and path == getattr(recipe_data_config, key, None) and not Path(path).exists():
            return f"the recipe's data.{key}, {path!r}, does not exist yet"
    return None


def _without_download(loaded: LoadedConfig[RunConfig]) -> LoadedConfig[RunConfig]:
    run = loaded.config
    if not isinstance(run.data, FilesConfig):
        return loaded
    data_config = run.data.model_copy(update={"download": False})
    return dataclasses.replace(loaded, config=run.model_copy(update={"data": data_config}))


def format_regularized_layers(run: RunConfig, regularizers: Sequence[Regularizer]) -> list[str]:
    lines = []
    for config, regularizer in zip(run.regularizers, regularizers, strict=True):
        layers = regularizer.describe_layers()
        name_width = max(map(len, layers), default=0)
        lines.append(f"{config.name} regularizes {len(layers)} layer{'' if len(layers) == 1 else 's'}:")
        lines += [f"  {name:<{name_width}}  {text}" for name, text in layers.items()]
    return lines
