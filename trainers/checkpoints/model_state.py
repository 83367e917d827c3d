"""The part of a model's state that is not exchanged.

`state_dict()` may contain values that safetensors cannot store: extra state of any type, sparse tensors. They are
written by `torch.save` and read by `torch.load(weights_only=True)`, which does not execute code from the file.
"""

from __future__ import annotations

import io
import logging
import pickle
import re
import tempfile
from pydoc import locate
from typing import IO, Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.serialization import get_unsafe_globals_in_checkpoint, safe_globals, skip_data

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import like, local_part
from gosgd.trainers.checkpoints.tensor_file import DTYPE_CODES
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


def local_state(model: nn.Module, flat: FlatParameters) -> dict[str, Any]:
    """State of a model besides the exchanged vector and constant weights: counters, masks, extra state."""
    tensors, others = split_state(model, any_dtype=True)
    constants = flat.constants()
    known = {name for name, one in model.named_parameters(remove_duplicate=False) if id(one) in constants}
    tensors = {name: tensor for name, tensor in tensors.items() if name not in known and tensor not in flat}
    others = {name: value for name, value in others.items() if name not in known}
    packed = io.BytesIO()
    pack(others, packed)
    return {"tensors": tensors, "others": torch.frombuffer(packed.getbuffer(), dtype=torch.uint8)}


def load_local_state(model: nn.Module, state: dict[str, Any]) -> None:
    """Restore the result of `local_state`; entries that the model lacks or has in another shape are skipped."""
    try:
        others = unpack(io.BytesIO(state["others"].numpy().tobytes()), model)
    except UserError as error:
        _log.warning("the model's extra state in the checkpoint is not restored: %s", error)
        others = {}
    try:
        present = model.state_dict()
        tensors = {name: like(present.get(name), tensor) for name, tensor in state["tensors"].items()}
        model.load_state_dict(tensors | others, strict=False)
    except RuntimeError as error:  # torch raises this after it has loaded all matching entries
        _log.warning("some buffers in the checkpoint do not match the model and are not restored: %s", error)


def split_state(model: nn.Module, any_dtype: bool = False) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """State of a model: the tensors that safetensors can store, and everything else.

    Args:
        any_dtype: whether the first part includes dtypes such as float8, which a checkpoint stores as bytes.
    """
    tensors: dict[str, Tensor] = {}
    others: dict[str, Any] = {}
    for name, value in model.state_dict().items():
        plain = isinstance(value, Tensor) and value.layout == torch.strided and not value.is_quantized
        plain = plain and (any_dtype or value.dtype in DTYPE_CODES)
        plain = plain and not hasattr(local_part(value), "__tensor_flatten__")  # quantized, made of several tensors
        (tensors if plain else others)[name] = value
    return tensors, others


def pack(others: dict[str, Any], file: IO[bytes]) -> None:
    """Write values to an empty file. If one cannot be pickled, none is written, with a warning."""
    try:
        torch.save(others, file)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        _log.warning(
            "the model's extra state (%s) is not saved, because torch.save cannot pickle it: %s",
            ", ".join(others),
            error,
        )
        file.seek(0)
        file.truncate()
        torch.save({}, file)


def unpack(packed: IO[bytes], model: nn.Module) -> dict[str, Any]:
    """Inverse of `pack`, limited to plain values, tensors, arrays, and the types in the model's own extra state."""
    allowed = [*_types_in_state(model), *(kind for kind in vars(np.dtypes).values() if isinstance(kind, type))]
    try:
        with safe_globals(allowed):
            others: dict[str, Any] = torch.load(packed, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        why = re.search(r"Error: (.{,200})", str(error), re.DOTALL)
        raise UserError(
            f"got extra state that cannot be loaded with weights_only=True ({why[1].strip() if why else error}),"
            " expected plain values, arrays and tensors from get_extra_state()"
        ) from error
    return others


def _types_in_state(model: nn.Module) -> list[Any]:
    """Return the classes and functions that `torch.load` needs for the model's own state, beyond those it trusts."""
    with tempfile.TemporaryFile() as file:
        with skip_data():  # a quantized base leaves holes in the file
            pack(split_state(model)[1], file)
        file.seek(0)
        return [locate(name) for name in get_unsafe_globals_in_checkpoint(file)]
