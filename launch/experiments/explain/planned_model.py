"""Builds a job's model for `gosgd explain`, and reads the data only if the model's size depends on it."""

from typing import NamedTuple

import numpy as np
from torch import nn

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.jobs.load_config import build_flat_parameters
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.text.token_dataset import TokensConfig
from gosgd.trainers.data.text.token_sequences import NextTokenData
from gosgd.trainers.run_data import load_run_data
from gosgd.utils.errors import UserError


class PlannedModel(NamedTuple):
    """A model and its exchanged weights, or the reason why they cannot be built."""

    flat: FlatParameters | None = None
    module: nn.Module | None = None
    error: str = ""


def plan_model(run: RunConfig) -> PlannedModel:
    try:
        data = _placeholder_data(run) or load_run_data(run)
        return PlannedModel(*build_flat_parameters(run, data))
    except UserError as error:
        return PlannedModel(error=str(error))


def names_files(run: RunConfig) -> bool:
    """Return whether the data or the model come from files, which may be missing or take minutes to load."""
    return any(getattr(section, key, None) for section in (run.data, run.model) for key in ("path", "root"))


def _placeholder_data(run: RunConfig) -> Data | None:
    """Return zeros in place of token files whose vocabulary the configuration states."""
    config = run.data
    if not isinstance(config, TokensConfig) or config.vocab_size is None:
        return None
    tokens = np.zeros((config.batch_size + 1) * (config.context + 1), np.uint32)
    return NextTokenData(config, tokens, tokens, config.vocab_size)
