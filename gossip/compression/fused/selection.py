"""Decides, once for each device and dtype, whether a compressor runs as Triton kernels, and compiles them."""

import importlib
import logging
import os
from functools import cache
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.compression.base import InPlaceCompressor

_log = logging.getLogger("gosgd")
_CLASSES = {
    "modulo": "modulo:FusedModulo",
    "int8": "int8:FusedInt8",
    "int4": "updates:FusedInt4",
    "int2": "updates:FusedInt2",
    "sign": "updates:FusedSign",
}
_DTYPES = torch.float32, torch.bfloat16, torch.float16
_TRIAL_NUMEL = 256


def fused_compressor(name: str, options: dict[str, Any], like: Tensor) -> InPlaceCompressor | None:
    """Return a compressor whose kernels are ready for vectors such as `like`, or None if the torch code must run."""
    if name not in _CLASSES or not _is_supported(like):
        return None
    compiled = _compile(name, tuple(options.items()), like.device, like.dtype)
    return None if compiled is None else compiled(**options)


def _is_supported(vector: Tensor) -> bool:
    is_interpreted = vector.is_cpu and os.environ.get("TRITON_INTERPRET") == "1"
    return vector.dtype in _DTYPES and (vector.is_cuda or is_interpreted)


@cache
def _compile(
    name: str, options: tuple[tuple[str, Any], ...], device: torch.device, dtype: torch.dtype
) -> type[InPlaceCompressor] | None:
    """Launch each kernel once. No kernel is specialized on sizes or addresses, so none compiles again later."""
    module, _, class_name = _CLASSES[name].partition(":")
    try:
        fused: type[InPlaceCompressor] = getattr(importlib.import_module(f"{__package__}.{module}"), class_name)
        trial, vector = fused(**dict(options)), torch.zeros(_TRIAL_NUMEL, dtype=dtype, device=device)
        trial.decode(trial.encode(vector), vector)
    except torch.OutOfMemoryError:
        raise
    except Exception as error:  # a missing Triton, a missing C compiler and an old GPU all raise different errors
        reason = str(error).strip().partition("\n")[0]
        _log.warning(
            "Triton cannot compile %s for %s, so its messages take many more kernels: %s", name, device, reason
        )
        return None
    return fused
