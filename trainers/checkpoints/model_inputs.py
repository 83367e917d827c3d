"""What a final model reads. It is stored with the weights, so that they can be used without the data."""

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

_KEY = "gosgd_inputs"


class ModelInputs(Encoding):
    """An entry in the metadata of the weights. It cannot name code: a safetensors file must be safe to open.

    Attributes:
        model: the options of `gpt` or `pretrained`; None for others, which need the configuration of the run.
        task: that of the data. Up to gosgd 0.5 only language models had the entry.
        shape: that of the data, with which the model was built.
        context: number of tokens that the model has read at once; 0 if it is unknown or reads no tokens.
        is_bytes: whether each byte is a token.
        has_tokenizer: whether the tokenizer beside the weights has made the ids.
        is_chat: whether the tokenizer's chat template has formatted the samples.
    """

    model: Annotated[GptConfig | PretrainedConfig, Field(discriminator="name")] | None
    shape: tuple[int, ...]
    context: int
    is_bytes: bool = False
    has_tokenizer: bool = True
    is_chat: bool = False
    precision: PrecisionName = "auto"
    task: str | None = "language_model"

    def metadata(self) -> dict[str, str]:
        """Return the entry for a safetensors file."""
        return {_KEY: self.to_json()}


def inputs_of_run(run: RunConfig, data: Data) -> ModelInputs:
    """Describe the inputs of a run's model. This reads no batch, because the user's loader may fail."""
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


def stored_inputs(weights: Path) -> ModelInputs | None:
    """Read the entry of a safetensors file; None if the file or the entry does not exist.

    Raises:
        UserError: the file is damaged.
    """
    if not weights.is_file():
        return None
    try:
        with safe_open(weights, "pt") as file:
            entry = (file.metadata() or {}).get(_KEY)
        return None if entry is None else ModelInputs.from_json(entry)
    except (SafetensorError, ValueError) as error:
        reason = " ".join(str(error).split())[:300]
        raise UserError(f"{weights}: the file is damaged ({reason}); copy it again") from error
