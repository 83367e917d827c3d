"""Writes the config and tokenizer files that transformers and PEFT need to load a model with `from_pretrained`."""

import contextlib
import copy
import importlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from gosgd.trainers.checkpoints.adapters import has_adapter as has_adapter
from gosgd.trainers.checkpoints.adapters import is_instance
from gosgd.trainers.data.base import Data
from gosgd.trainers.hub.image_processor import ImageInputSpec, save_image_processor
from gosgd.trainers.hub.tokenizer import Tokenizer, byte_tokenizer, load_tokenizer
from gosgd.utils.checks import Violation
from gosgd.utils.errors import UserError


def _unwrap_transformers_model(model: Any) -> Any:
    """Return the underlying transformers model, unwrapping a PEFT model, or None for any other model."""
    base_model = model.get_base_model() if has_adapter(model) else model
    return base_model if is_instance(base_model, "transformers.modeling_utils", "PreTrainedModel") else None


def is_pretrained(model: nn.Module) -> bool:
    """Return whether the model was loaded with transformers' `from_pretrained`."""
    base_model = _unwrap_transformers_model(model)
    return base_model is not None and bool(base_model.name_or_path)


def is_transformers_folder(folder: Path) -> bool:
    return (folder / "config.json").is_file() or (folder / "adapter_config.json").is_file()


def tokenizer_warning(model: nn.Module, data: Data) -> str | None:
    """Return a warning if the data was not tokenized with the pretrained model's tokenizer."""
    base_model = _unwrap_transformers_model(model)
    if not is_pretrained(model) or data.task != "language_model" or not data.classes:
        return None
    name = base_model.name_or_path
    vocab_size = len(base_model.get_input_embeddings().weight)
    tokenizer = byte_tokenizer() if data.tokenizer is None and data.bytes_per_token == 1 else data.tokenizer
    model_tokenizer = None if tokenizer is None or tokenizer.name_or_path == name else _load_model_tokenizer(base_model)
    if model_tokenizer is not None:
        if model_tokenizer.get_vocab().items() <= tokenizer.get_vocab().items():
            return None
        tokens = "bytes" if data.tokenizer is None else f"the ids of {tokenizer.name_or_path or 'another tokenizer'}"
        problem = f"the pretrained model {name} gets {tokens} instead of the ids of its own tokenizer"
        return Violation(f"{problem}; set data.tokenizer={name}", "wrong_tokenizer")
    if data.tokenizer is None and data.classes < 0.9 * vocab_size:  # a token file does not name its tokenizer
        return (
            f"the pretrained model {name} gets ids below {data.classes:,} of its {vocab_size:,}, which may be of"
            f" another tokenizer; check them, or read the text with data.name=text data.tokenizer={name}"
        )
    return None


def _load_model_tokenizer(model: Any) -> Tokenizer | None:
    if model.name_or_path:
        with contextlib.suppress(UserError):
            return load_tokenizer(model.name_or_path)
    return None


def save_config_and_tokenizer(model: Any, tokenizer: Tokenizer | None, is_bytes: bool, folder: Path) -> None:
    """Save the transformers or PEFT config and the training tokenizer. `is_bytes` means byte-level tokenization."""
    base_model = _unwrap_transformers_model(model)
    _save_model_or_adapter_config(model, folder)
    if tokenizer is None and base_model is not None:
        tokenizer = byte_tokenizer() if is_bytes else _load_model_tokenizer(base_model)
    if tokenizer is not None:
        tokenizer.save_pretrained(folder)


def save_config_and_image_processor(model: Any, data: Data, folder: Path) -> None:
    """Save the config of a transformers image model, including the class names, and its image processor."""
    if _unwrap_transformers_model(model) is None:
        return
    _save_model_or_adapter_config(model, folder, data.class_names)
    preprocessing = data.preprocessing
    if (
        preprocessing.images is not None
        and preprocessing.mean is not None
        and preprocessing.std is not None
        and data.shape[0] == 3
    ):
        mean, std = ((np.broadcast_to(values, 3) / 255).tolist() for values in (preprocessing.mean, preprocessing.std))
        save_image_processor(ImageInputSpec(mean, std, data.shape[-1]), preprocessing.images.size, folder)


def _save_model_or_adapter_config(model: Any, folder: Path, class_names: Sequence[str] = ()) -> None:
    if has_adapter(model):
        adapter_config = copy.copy(model.peft_config[model.active_adapter])
        adapter_config.inference_mode = True
        adapter_config.save_pretrained(str(folder))
    elif _unwrap_transformers_model(model) is not None:
        _save_transformers_config(model, folder, class_names)


def _save_transformers_config(model: Any, folder: Path, class_names: Sequence[str]) -> None:
    config = copy.deepcopy(model.config)
    if class_names:
        config.id2label = dict(enumerate(class_names))
        config.label2id = {name: index for index, name in enumerate(class_names)}
    config.architectures = [type(model).__name__.removeprefix("FSDP")]  # FSDP2 renames the class to FSDP<Name>
    config.dtype = str(model.dtype).removeprefix("torch.")
    if model._auto_class is not None:  # the model uses remote code, which must be saved too
        dynamic_modules: Any = importlib.import_module("transformers.dynamic_module_utils")
        dynamic_modules.custom_object_save(model, folder, config=config)
    config.save_pretrained(folder)
    if getattr(model, "generation_config", None) is not None:
        # Write the JSON directly, because `save_pretrained` rejects the generation config of many published models.
        model.generation_config.to_json_file(folder / "generation_config.json")
