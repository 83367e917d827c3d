"""Saves and restores personalized layers (`exchange.local`), which each worker trains without averaging them."""

from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file
from torch import Tensor, nn

from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.checkpoints.file_format import CheckpointMetadata
from gosgd.trainers.checkpoints.final_model import saved_metadata
from gosgd.trainers.checkpoints.tensor_file import TensorFile
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import entries_of_module, rename_for


def personal_tensors(model: nn.Module, flat: FlatParameters) -> dict[str, Tensor]:
    """Return the state dict entries of the layers that are excluded from weight averaging by `exchange.local`."""
    local_ids = flat.local_ids()
    state = model.state_dict(keep_vars=True)
    return {name: tensor.detach() for name, tensor in state.items() if id(tensor) in local_ids}


class PersonalLayers:
    """Saves and restores one worker's personalized layers, which are never averaged with other workers."""

    def __init__(self, model: nn.Module, exchange: Exchange, directory: RunDirectory) -> None:
        self._model = model
        self._flat = exchange.flat
        self._rank = exchange.me.rank
        self._directory = directory

    def restore(self, own_checkpoint: tuple[CheckpointMetadata, dict[str, Any]] | None) -> None:
        """Load the personalized layers from this worker's checkpoint, even if the shared weights came from a peer."""
        if own_checkpoint is None:
            self._directory.add_notice(
                f"warning: worker {self._rank} has no checkpoint of its own, so its layers in exchange.local contain"
                " none of its earlier training"
            )
            return
        _, state = own_checkpoint
        tensors = personal_tensors(self._model, self._flat)
        saved = rename_for(tensors, state["model"]["tensors"])
        for name, tensor in tensors.items():
            tensor.copy_(saved[name])

    def save_final(self) -> None:
        """Save this worker's personalized layers.

        Call this before leaving the job: the last worker to finish reads worker 0's file to build the final model.
        """
        metadata = {"format": "pt", "job": str(self._directory.job_number())}
        TensorFile(personal_tensors(self._model, self._flat), metadata).write(
            _personal_layers_path(self._directory, self._rank)
        )

    def load_from_worker_0(self) -> None:
        """Load worker 0's personalized layers, so that the final model is the same whichever worker finishes last."""
        try:
            load_personal_layers(self._model, self._directory, 0)
        except UserError:  # worker 0 failed, or its host does not share this file system
            self._directory.add_notice(
                f"warning: the final model has the local layers of worker {self._rank}; those of worker 0 are missing"
            )


def load_personal_layers(model: nn.Module, directory: RunDirectory, worker: int, name: str | None = None) -> None:
    """Load a worker's personalized (never averaged) layers into `model`, which holds the run's final averaged weights.

    Raises:
        UserError: the latest job saved no personalized layers for this worker, or they do not match the model.
    """
    path = _personal_layers_path(directory, worker)
    if not path.is_file():
        saved_ranks = sorted(
            int(file.stem.removeprefix("worker-")) for file in path.parent.glob("worker-*.safetensors")
        )
        expected = (
            f"one of {saved_ranks}, the workers whose personalized layers were saved"
            if saved_ranks
            else "none: only a run with exchange.local has a model for each worker"
        )
        raise UserError(f"{directory.path}: got worker {worker}, expected {expected}")
    try:
        with safe_open(path, "pt") as file:
            saved_job_number = file.metadata()["job"]
        if saved_job_number != str(directory.job_number()):
            raise UserError(
                f"{path}: these personalized layers are outdated, from before the last resume; choose a worker that"
                " has finished since then"
            )
        saved = entries_of_module(load_file(path), name, saved_metadata(directory.final) if name else {})
        state = rename_for(model.state_dict(), saved)
        unexpected_keys = model.load_state_dict(state, strict=False).unexpected_keys
    except (SafetensorError, OSError, RuntimeError) as error:
        raise UserError(f"{path}: cannot be loaded: {' '.join(str(error).split())[:300]}") from error
    if unexpected_keys:
        raise UserError(
            f"{path}: got the tensor {unexpected_keys[0]!r}, which this run's model does not have; check whether the"
            " model's code has changed since training"
        )


def _personal_layers_path(directory: RunDirectory, worker: int) -> Path:
    return directory.personal_layers_dir / f"worker-{worker}.safetensors"
