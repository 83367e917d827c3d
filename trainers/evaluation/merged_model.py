"""Adds an adapter to the weights of its base model."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any

from torch import nn

from gosgd.trainers.checkpoints.final_model import save_model
from gosgd.trainers.checkpoints.model_folder import save_descriptions
from gosgd.trainers.evaluation.text_model import ModelFolder
from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.utils.errors import UserError


def save_merged(adapter: ModelFolder, output: Path, dtype: Any) -> None:
    """Write a folder for `from_pretrained`, which appears only when it is complete.

    Args:
        dtype: of the weights, as in `PretrainedConfig`.

    Raises:
        UserError: there is no adapter, its base cannot be loaded, or `output` is not empty.
        OSError: the files cannot be written, for example on a full disk.
    """
    if hub.base_of_adapter(str(adapter.path)) is None:
        raise UserError(
            f"got {adapter.path} without adapter_config.json, expected an adapter; a model that was trained without"
            " model.lora does not need to be merged"
        )
    if output.exists() and (not output.is_dir() or any(output.iterdir())):
        raise UserError(f"OUTPUT: got {output}, which exists, expected a new or empty folder")
    loaded = adapter.load(dtype=dtype)
    with_adapter: Any = loaded.model
    _untie_adapted_embeddings(with_adapter.get_base_model())
    model = with_adapter.merge_and_unload()
    inputs = loaded.inputs.model_copy(update={"model": PretrainedConfig(path=str(output), dtype=dtype)})
    output = output.resolve()
    draft = output.with_name(f".{output.name}.{os.getpid()}")
    try:
        save_model(model, draft, metadata=None if loaded.is_guessed else inputs.metadata())
        save_descriptions(model, loaded.tokenizer, inputs.is_bytes, draft)
        draft.replace(output)
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def _untie_adapted_embeddings(model: Any) -> None:
    """Give the output layer its own weights if it shares them with the embedding, and one of the two has an adapter.

    Otherwise merging would change both.
    """
    layers = [model.get_input_embeddings(), model.get_output_embeddings()]
    if not any(hasattr(layer, "base_layer") for layer in layers):
        return
    embedding, output = (getattr(layer, "base_layer", layer) for layer in layers)
    if output.weight is embedding.weight:
        output.weight = nn.Parameter(output.weight.detach().clone())
        model.config.tie_word_embeddings = False
