"""A trained model's input format, stored with the weights so that inference does not need the training data."""

from pathlib import Path
from typing import Annotated

from pydantic import Field
from safetensors import SafetensorError, safe_open

from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.models.gpt import GptConfig
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.torch_settings.precision import PrecisionName
from gosgd.utils.errors import UserError, clip, one_line

ENCODING_FILE = "encoding.json"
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

    @classmethod
    def from_metadata(cls, metadata: dict[str, str]) -> ModelInputs | None:
        return cls.from_json(metadata[_METADATA_KEY]) if _METADATA_KEY in metadata else None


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


def stored_encoding(directory: RunDirectory) -> Encoding | None:
    """Read a run's saved classes and preprocessing, or return None if it has not started or predates gosgd 0.7."""
    file = directory.path / ENCODING_FILE
    try:
        return Encoding.from_json(file.read_text()) if file.is_file() else None
    except ValueError as error:
        raise UserError(f"{file}: the file is damaged ({clip(one_line(str(error)), 200)}); copy it again") from error


def read_model_inputs(weights: Path) -> ModelInputs | None:
    """Read the input format from a safetensors header, or return None if the file or the metadata is missing.

    Raises:
        UserError: the file is damaged.
    """
    if not weights.is_file():
        return None
    try:
        with safe_open(weights, "pt") as file:
            return ModelInputs.from_metadata(file.metadata() or {})
    except (SafetensorError, ValueError) as error:
        reason = " ".join(str(error).split())[:300]
        raise UserError(f"{weights}: the file is damaged ({reason}); copy it again") from error
