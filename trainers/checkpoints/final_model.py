"""Saves and loads a run's final model, which is the consensus (average) of all workers' models."""

from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file
from torch import nn

from gosgd.trainers.checkpoints.adapters import ADAPTER_FILE, adapter_state, has_adapter, load_adapter
from gosgd.trainers.checkpoints.model_state import (
    load_extra_state,
    save_extra_state,
    split_state_dict,
)
from gosgd.trainers.checkpoints.tensor_file import ShardWriters, TensorFile
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import entries_of_module, name_hint, rename_for, without_compile_wrappers

WEIGHTS_FILE, EXTRA_STATE_FILE = "model.safetensors", "extra_state.pt"


def save_model(
    model: nn.Module,
    folder: Path,
    writers: ShardWriters | None = None,
    with_base: bool = True,
    metadata: dict[str, str] | None = None,
) -> None:
    """Write `model.safetensors`, and `extra_state.pt` if the model has state that safetensors cannot store.

    For a PEFT model, also write `adapter_model.safetensors`.

    Args:
        writers: the processes that hold the model's shards.
        with_base: for a PEFT model, whether to also write `model.safetensors`, which includes the frozen base weights.
        metadata: additional entries for the safetensors headers.

    Raises:
        OSError: a file cannot be written, for example on a full disk.
    """
    metadata = {"format": "pt", **(metadata or {})}
    if has_adapter(model):
        TensorFile(adapter_state(model), metadata, writers).write(folder / ADAPTER_FILE)
        if not with_base:
            return
    tensors, extra_state = (
        {without_compile_wrappers(name): value for name, value in part.items()} for part in split_state_dict(model)
    )
    TensorFile(tensors, metadata, writers).write(folder / WEIGHTS_FILE)
    if extra_state and (writers is None or writers.shard.index == 0):
        write_atomically(folder / EXTRA_STATE_FILE, lambda path: _write_extra_state(extra_state, path))


def _write_extra_state(extra_state: dict[str, Any], path: Path) -> None:
    with path.open("wb") as file:
        try:
            save_extra_state(extra_state, file)
        except RuntimeError as error:
            if isinstance(error.__context__, OSError):  # torch.save wraps a disk-full error in a RuntimeError
                raise error.__context__ from None
            raise


def weights_file(folder: Path) -> Path:
    """Return the path of the model or adapter weights in `folder`. The file may not exist."""
    only_adapter = (folder / ADAPTER_FILE).is_file() and not (folder / WEIGHTS_FILE).is_file()
    return folder / (ADAPTER_FILE if only_adapter else WEIGHTS_FILE)


def saved_metadata(folder: Path) -> dict[str, str]:
    with safe_open(weights_file(folder), "pt") as file:
        return file.metadata() or {}


def load_model(model: nn.Module, folder: Path, name: str | None = None) -> None:
    """Load the files that `save_model` wrote into a model, or only the part of them that has the module `name`.

    Raises:
        UserError: the files are damaged or belong to another model.
    """
    extra_state_path = folder / EXTRA_STATE_FILE
    path = weights_file(folder)
    metadata: dict[str, str] = {}
    try:
        metadata = saved_metadata(folder)
        if path.name == ADAPTER_FILE and has_adapter(model):
            load_adapter(model, load_file(path))
            return
        state = load_file(path)
        if extra_state_path.is_file():
            with extra_state_path.open("rb") as file:
                state |= load_extra_state(file, model)
        model.load_state_dict(rename_for(model.state_dict(), entries_of_module(state, name, metadata)))
    except (SafetensorError, OSError, RuntimeError) as error:
        reason = " ".join(str(error).split())[:300]
        raise UserError(
            f"{path}: does not hold the weights of this run's model: {reason}{name_hint(name, metadata)}"
        ) from error
