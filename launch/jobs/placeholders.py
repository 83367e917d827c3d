"""Reads a job for a command that supplies some of its required keys."""

from collections.abc import Mapping, Sequence

from gosgd.configs import LoadedConfig
from gosgd.configs.error_messages import MISSING_TEXT
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import ConfigError

NO_EXCHANGE = {"exchange": "{method: none}"}


def read_with_placeholders(
    config: str, overrides: Sequence[str], workers: int | None, placeholders: Mapping[str, str]
) -> tuple[LoadedConfig[RunConfig], list[str]]:
    """Return the job, and the keys of the `placeholders` that it has needed."""
    filled_in: list[str] = []
    while True:
        try:
            values = [f"{key}={placeholders[key]}" for key in filled_in]
            return read_run_config(config, [*overrides, *values], workers), filled_in
        except ConfigError as error:
            missing = [key for key in placeholders if f": {key}: {MISSING_TEXT}" in str(error) and key not in filled_in]
            if not missing:
                raise
            filled_in += missing
