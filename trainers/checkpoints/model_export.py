"""Saves a trained model to a folder, along with its config, tokenizer and preprocessing."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from torch import nn

from gosgd.trainers.checkpoints.final_model import save_model
from gosgd.trainers.checkpoints.model_folder import save_config_and_image_processor, save_config_and_tokenizer
from gosgd.trainers.checkpoints.model_inputs import describe_model_inputs
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.models.pretrained import PretrainedConfig


@dataclass(frozen=True)
class ModelExporter:
    """Saves a model with its config and tokenizer. With FSDP2, every process that holds a shard must call `write`."""

    run: RunConfig
    model: nn.Module
    data: Data
    writers: ShardWriters

    def write(self, folder: Path, metadata: Mapping[str, str]) -> None:
        """Write the current weights to `folder`, adding `metadata` to the safetensors header.

        Raises:
            OSError: on all processes, if any of them cannot write, for example on a full disk.
        """
        write_error = None
        try:
            self._write_model_files(folder, metadata)
        except OSError as error:
            write_error = error
        if self.writers.shard.any(write_error is not None):
            raise write_error or OSError(
                f"another process of this worker could not write the model to {folder}; check the free disk space and"
                " the permissions on its host"
            )

    def _write_model_files(self, folder: Path, metadata: Mapping[str, str]) -> None:
        with_base = not isinstance(self.run.model, PretrainedConfig)
        input_metadata = describe_model_inputs(self.run, self.data).metadata()
        save_model(self.model, folder, self.writers, with_base, {**input_metadata, **metadata})
        if self.writers.shard.index != 0:
            return
        if len(self.data.shape) == 3:
            save_config_and_image_processor(self.model, self.data, folder)
        else:
            save_config_and_tokenizer(self.model, self.data.tokenizer, self.data.bytes_per_token == 1, folder)
