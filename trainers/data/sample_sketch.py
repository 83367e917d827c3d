"""Small summaries of tensors, by which workers compare their samples although their CPUs may round differently."""

import math
from typing import Any

import torch
from torch import Tensor

type Sketch = dict[str, Any]


def sketch(tensor: Tensor) -> Sketch:
    values = tensor.detach().cpu().flatten().abs().double().nan_to_num(0.0, 0.0)
    projection = values @ torch.arange(len(values), dtype=values.dtype, device="cpu").cos()
    return {"rows": list(tensor.shape[:1]), "norm": values.norm().item(), "projection": projection.item()}


def sketches_differ(own: Sketch, other: Sketch, tolerance: float) -> bool:
    """Return whether the values differ by more than `tolerance` times their norm."""
    limit = tolerance * max(own["norm"], other["norm"])
    return not all(math.isclose(own[key], other[key], abs_tol=limit) for key in ("norm", "projection"))
