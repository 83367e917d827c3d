"""Mixed precision of the forward and backward pass, with loss scaling for float16. Weights stay float32."""

import contextlib
from typing import Literal

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

PrecisionName = Literal["auto", "fp32", "tf32", "bf16", "fp16"]
AUTOCAST_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


class Precision:
    """Manages autocast, loss scaling and TF32 settings for a `train.precision` value.

    `tf32` rounds matmul inputs to a 10-bit mantissa on GPUs and equals `fp32` on CPUs. `fp16` scales the loss
    so that small gradients do not underflow; if a gradient overflows, the step is skipped and the scale is reduced
    (Micikevicius et al. 2018, section 3.2).
    """

    def __init__(self, name: PrecisionName, device: torch.device) -> None:
        self._device_type, self._dtype = device.type, AUTOCAST_DTYPES.get(name)
        self.scaler = GradScaler(device.type, enabled=name == "fp16")
        if device.type != "cpu" and name != "auto":
            torch.set_float32_matmul_precision("highest" if name == "fp32" else "high")
            torch.backends.cudnn.allow_tf32 = name != "fp32"

    def forward(self) -> contextlib.AbstractContextManager[None]:
        """Return the autocast context for the forward pass."""
        return torch.autocast(self._device_type, self._dtype) if self._dtype else contextlib.nullcontext()

    def step(self, optimizer: Optimizer) -> None:
        """Step the optimizer, unless a gradient overflowed, and update the loss scale."""
        self.scaler.step(optimizer)
        self.scaler.update()
