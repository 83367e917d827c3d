"""Merges a LoRA adapter into the weights of its base model."""

import os
import shutil
from pathlib import Path
from typing import Any

from torch import nn

from gosgd.trainers.checkpoints.final_model import save_model
from gosgd.trainers.checkpoints.model_folder import save_config_and_tokenizer
from gosgd.trainers.evaluation.text_model import ModelFolder
from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.utils.errors import UserError


def save_merged_model(adapter: ModelFolder, output: Path, dtype: Any) -> None:
    """Merge an adapter into its base model in `dtype`, and atomically write a folder for `from_pretrained`.

    Raises:
        UserError: there is no adapter, its base cannot be loaded, or `output` is not empty.
        OSError: the files cannot be written, for example on a full disk.
    """
    if hub.adapter_base_model(str(adapter.path)) is None:
        raise UserError(
            f"got {adapter.path} without adapter_config.json, expected an adapter; a model that was trained without"
            " model.lora does not need to be merged"
        )
    if output.exists() and (not output.is_dir() or any(output.iterdir())):
        raise UserError(f"OUTPUT: got {output}, which exists, expected a new or empty folder")
    text_model = adapter.load(dtype=dtype)
    peft_model: Any = text_model.model
    _untie_adapted_embeddings(peft_model.get_base_model())
    model = peft_model.merge_and_unload()
    inputs = text_model.inputs.model_copy(update={"model": PretrainedConfig(path=str(output), dtype=dtype)})
    output = output.resolve()
    temp_folder = output.with_name(f".{output.name}.{os.getpid()}")
    try:
        save_model(model, temp_folder, metadata=None if text_model.has_inferred_inputs else inputs.metadata())
        save_config_and_tokenizer(model, text_model.tokenizer, inputs.is_bytes, temp_folder)
        temp_folder.replace(output)
    finally:
        shutil.rmtree(temp_folder, ignore_errors=True)


def _untie_adapted_embeddings(model: Any) -> None:
    """Untie the input and output embeddings if either has an adapter, because merging would otherwise change both."""
    layers = [model.get_input_embeddings(), model.get_output_embeddings()]
    if not any(hasattr(layer, "base_layer") for layer in layers):
        return
    embedding, lm_head = (getattr(layer, "base_layer", layer) for layer in layers)
    if lm_head.weight is embedding.weight:
        lm_head.weight = nn.Parameter(lm_head.weight.detach().clone())
        model.config.tie_word_embeddings = False
