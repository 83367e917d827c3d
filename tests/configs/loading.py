"""Helpers for the tests of the loader: load a text as a file, and get its error message."""

from pathlib import Path

import pytest
from loader_schema import Schema

from gosgd.configs import ConfigError, LoadedConfig, load

FIELDS = "name, model, exchange, extras, evaluator, train, dir, labels"
"""The top-level fields of the schema, as error messages list them."""


def read(text: str | bytes, *overrides: str) -> LoadedConfig[Schema]:
    """Load `text` from a file run.yaml in the working directory."""
    Path("run.yaml").write_bytes(text.encode() if isinstance(text, str) else text)
    return load("run.yaml", overrides, Schema)


def mistake(text: str | bytes, *overrides: str) -> str:
    """Return the error message for an invalid config text."""
    with pytest.raises(ConfigError) as caught:
        read(text, *overrides)
    assert isinstance(caught.value, ValueError)
    return str(caught.value)
