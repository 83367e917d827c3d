"""A trained model's input format, stored with the weights so that inference does not need the training data."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from pydantic import Field
from safetensors import SafetensorError, safe_open

from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.models.gpt import GptConfig
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.torch_settings.precision import PrecisionName
from gosgd.utils.errors import UserError

_METADATA_KEY = "gosgd_inputs"


class ModelInputs(Encoding):
    """A model's input format, stored in its safetensors header. It names no Python code, so it is safe to load.

    Attributes:
        model: config of a `gpt` or `pretrained` model. None for other models, which are rebuilt from the run config.
        task: the kind of problem that the dataset poses, such as "classification" or "language_model".
        shape: sample shape that the model was built for.
        context: context length in training; 0 if it is unknown or the inputs are not tokens.
        has_tokenizer: whether the tokenizer saved with the weights encoded the training data.
        is_chat: whether the samples were formatted with the tokenizer's chat template.
    """

    model: Annotated[GptConfig | PretrainedConfig, Field(discriminator="name")] | None
    shape: tuple[int, ...]
    context: int  # context length in tokens
    is_bytes: bool = False  # True if the text was tokenized into raw bytes
    has_tokenizer: bool = True
    is_chat: bool = False
    precision: PrecisionName = "auto"
    task: str | None = "language_model"

    def metadata(self) -> dict[str, str]:
        """Serialize this input format as safetensors metadata."""
        return {_METADATA_KEY: self.to_json()}


def describe_model_inputs(run: RunConfig, data: Data) -> ModelInputs:
    """Describe the model's input format from dataset metadata. No batch is loaded, as a user's DataLoader may fail."""
    return ModelInputs(
        model=run.model if isinstance(run.model, GptConfig | PretrainedConfig) else None,
        shape=tuple(data.shape),
        context=data.shape[0] if data.shape and data.task == "language_model" else 0,
        is_bytes=data.tokenizer is None and data.bytes_per_token == 1,
        has_tokenizer=data.tokenizer is not None,
        is_chat=data.is_chat,
        precision=run.train.precision,
        **dict(data.encoding()),
    )


def read_model_inputs(weights: Path) -> ModelInputs | None:
    """Read the input format from a safetensors header, or return None if the file or the metadata is missing.

    Raises:
        UserError: the file is damaged.
    """
    if not weights.is_file():
        return None
    try:
        with safe_open(weights, "pt") as file:
            inputs_json = (file.metadata() or {}).get(_METADATA_KEY)
        return None if inputs_json is None else ModelInputs.from_json(inputs_json)
    except (SafetensorError, ValueError) as error:
        reason = " ".join(str(error).split())[:300]
        raise UserError(f"{weights}: the file is damaged ({reason}); copy it again") from error
