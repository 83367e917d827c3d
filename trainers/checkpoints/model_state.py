"""Saves and restores the state dict entries that are not averaged across workers, such as batch norm counters.

`state_dict()` may contain values that safetensors cannot store: extra state of any type, sparse tensors. They are
written by `torch.save` and read by `torch.load(weights_only=True)`, which does not execute code from the file.
"""

import io
import pickle
import re
import tempfile
from collections.abc import Collection
from pydoc import locate
from typing import IO, Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.serialization import get_unsafe_globals_in_checkpoint, safe_globals, skip_data

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import local_part, shard_like
from gosgd.trainers.checkpoints.tensor_file import DTYPE_CODES
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import rename_for

_PICKLING_ERRORS = pickle.PicklingError, AttributeError, TypeError


def unexchanged_state(model: nn.Module, flat: FlatParameters) -> dict[str, Any]:
    """Return the state dict entries that change in training but are not sent to peers, such as batch norm counters."""
    tensors, extra_state = split_state_dict(model, any_dtype=True)
    constant_ids = flat.constants()
    constant_names = {
        name for name, parameter in model.named_parameters(remove_duplicate=False) if id(parameter) in constant_ids
    }
    own_objects = model.state_dict(keep_vars=True)  # only these identify a tensor of which the vector has a copy
    tensors = {
        name: tensor
        for name, tensor in tensors.items()
        if name not in constant_names and not flat.exchanges(own_objects[name])
    }
    extra_state = {name: value for name, value in extra_state.items() if name not in constant_names}
    byte_stream = io.BytesIO()
    save_extra_state(extra_state, byte_stream)
    return {"tensors": tensors, "others": torch.frombuffer(byte_stream.getbuffer(), dtype=torch.uint8)}


def load_unexchanged_state(
    model: nn.Module, state: dict[str, Any], checks: Checks | None = None, skipped_ids: Collection[int] = ()
) -> None:
    """Restore the result of `unexchanged_state`, except unexpected keys and the model's tensors in `skipped_ids`."""
    checks = checks or Checks()
    try:
        extra_state = load_extra_state(io.BytesIO(state["others"].numpy().tobytes()), model)
    except UserError as error:
        checks.fail("model_state", f"{error}, or classes that you pass to torch.serialization.add_safe_globals")
        extra_state = {}
    current_state = model.state_dict(keep_vars=True)
    tensors = {
        name: shard_like(current_state.get(name), tensor)
        for name, tensor in rename_for(current_state, state["tensors"]).items()
        if id(current_state.get(name)) not in skipped_ids
    }
    try:
        model.load_state_dict(tensors | rename_for(current_state, extra_state), strict=False)
    except RuntimeError as error:  # torch raises this after it has loaded all matching entries
        checks.fail(
            "model_state",
            f"got a checkpoint that the model cannot load ({' '.join(str(error).split())[:300]}); give its buffers"
            " their final shapes when you build it, or keep them in get_extra_state()",
        )


def has_extra_state(model: nn.Module) -> bool:
    return any(type(module).get_extra_state is not nn.Module.get_extra_state for module in model.modules())


def check_extra_state(model: nn.Module, checks: Checks) -> None:
    """Stop the job if a checkpoint or the final model would lack something that `get_extra_state` returns."""
    for name, value in model.state_dict().items() if has_extra_state(model) else ():
        if not isinstance(value, Tensor) and (problem := _pickling_error(value)):
            checks.fail(
                "model_state",
                f"got {name!r}, which torch.save cannot write ({problem}), expected plain values, arrays and tensors"
                " from get_extra_state()",
            )


def _pickling_error(value: Any) -> Exception | None:
    try:
        torch.save(value, io.BytesIO())
    except _PICKLING_ERRORS as error:
        return error
    return None


def split_state_dict(model: nn.Module, any_dtype: bool = False) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Split the state dict into the tensors that safetensors can store and all remaining entries.

    Args:
        any_dtype: put dense tensors of every dtype, even float8, in the first dict. Checkpoints save them as raw bytes.
    """
    tensors: dict[str, Tensor] = {}
    extra_state: dict[str, Any] = {}
    for name, value in model.state_dict().items():
        is_storable = isinstance(value, Tensor) and value.layout == torch.strided and not value.is_quantized
        is_storable = is_storable and (any_dtype or value.dtype in DTYPE_CODES)
        # Exclude quantized tensor subclasses, which consist of several tensors.
        is_storable = is_storable and not hasattr(local_part(value), "__tensor_flatten__")
        (tensors if is_storable else extra_state)[name] = value
    return tensors, extra_state


def save_extra_state(others: dict[str, Any], file: IO[bytes]) -> None:
    """Save extra state to an empty file. Leave out the values that `check_extra_state` has reported."""
    try:
        torch.save(others, file)
    except _PICKLING_ERRORS:
        file.seek(0)
        file.truncate()
        torch.save({name: value for name, value in others.items() if not _pickling_error(value)}, file)


def load_extra_state(byte_stream: IO[bytes], model: nn.Module) -> dict[str, Any]:
    """Load extra state, allowing only plain values, tensors, arrays and the types that `model` already uses."""
    allowed_types = [
        *_types_in_state(model),
        *(dtype_class for dtype_class in vars(np.dtypes).values() if isinstance(dtype_class, type)),
    ]
    try:
        with safe_globals(allowed_types):
            extra_state: dict[str, Any] = torch.load(byte_stream, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        reason = re.search(r"Error: (.{,200})", str(error), re.DOTALL)
        raise UserError(
            f"got extra state that cannot be loaded with weights_only=True ({reason[1].strip() if reason else error}),"
            " expected plain values, arrays and tensors from get_extra_state()"
        ) from error
    return extra_state


def _types_in_state(model: nn.Module) -> list[Any]:
    """Return the classes and functions to allowlist for loading the model's extra state with `weights_only=True`."""
    with tempfile.TemporaryFile() as file:
        with skip_data():  # skip the tensor data, which can be large: only the pickled class names are needed
            save_extra_state(split_state_dict(model)[1], file)
        file.seek(0)
        return [locate(name) for name in get_unsafe_globals_in_checkpoint(file)]
