"""Normalization of samples by the mean and standard deviation of the training set."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from gosgd.configs.support.errors import UserError
from gosgd.trainers.data.batch import inputs_of
from gosgd.trainers.data.sampling.samples import DatasetSource, Source, TensorSource

# Number of samples for mean and standard deviation if samples are read one by one; sufficient for two digits.
_SAMPLES_FOR_MOMENTS = 2000
_CELLS_AT_ONCE = 2**14


@dataclass
class Scaling:
    """Conversion to float32: raw · gain + shift, both [C, 1, 1] or [F].

    Without a gain, floating-point samples become float32, and others, such as token ids, are not changed.
    """

    gain: Tensor | None = None
    shift: Tensor | float = 0.0

    def __call__(self, raw: Tensor) -> Tensor:
        x = raw.to(torch.float32) if self.gain is not None or raw.is_floating_point() else raw
        return x if self.gain is None else (x * self.gain).add_(self.shift)

    def to(self, device: torch.device) -> Scaling:
        """The same scaling on another device."""
        gain = None if self.gain is None else self.gain.to(device)
        return Scaling(gain, self.shift.to(device) if isinstance(self.shift, Tensor) else self.shift)


def moments(x: Tensor) -> tuple[Tensor, Tensor]:
    """Mean and standard deviation of each channel (dimension 1) over all samples and positions, float64 [C].

    A channel without variance gets standard deviation 1, so that it is only centred.
    """
    channels = [x[:, channel].flatten() for channel in range(x.shape[1])]
    if x.dtype == torch.uint8:
        values = torch.arange(256, dtype=torch.float64)
        shares = torch.stack([torch.bincount(channel, minlength=256).double() / len(channel) for channel in channels])
        mean = shares @ values
        variance = (shares * (values - mean[:, None]) ** 2).sum(1)
    else:
        pairs = [torch.var_mean(channel.double(), correction=0) for channel in channels]
        variance, mean = (torch.stack(part) for part in zip(*pairs, strict=True))
    std = variance.sqrt()
    return mean, torch.where(std > 1e-12 * mean.abs(), std, 1.0)


def eight_bit(x: Tensor, full_scale: float = 255.0) -> Scaling:
    """Scaling of uint8 samples to 0 ... 1; for others see `Scaling`."""
    return Scaling(torch.tensor(1 / full_scale, device=x.device)) if x.dtype == torch.uint8 else Scaling()


def normalized(
    train: Source, test: Source, normalize: bool | Literal["symmetric"], full_scale: float
) -> tuple[Source, Source, Scaling]:
    """Normalize samples; returns training samples, test samples, and the scaling to apply to each batch.

    8-bit images are scaled for each batch. Tables of floating-point numbers are normalized here, in float64.

    Raises:
        UserError: `symmetric` for samples other than 8-bit images.
    """
    if isinstance(train, DatasetSource):
        count = min(len(train), _SAMPLES_FOR_MOMENTS if normalize else 1)
        x = inputs_of(train[torch.arange(count) * len(train) // count])
        if not isinstance(x, Tensor):
            return train, test, Scaling()
    else:
        x = train.x
    if normalize == "symmetric" and x.dtype != torch.uint8:
        raise UserError(f"data.normalize: got symmetric for samples of {x.dtype}, expected 8-bit images; use true")
    if normalize is False:
        return train, test, eight_bit(x, full_scale)
    if normalize == "symmetric":
        return train, test, Scaling(torch.tensor(2 / full_scale), -1.0)
    mean, std = moments(x)
    if x.dtype == torch.uint8:
        shape = (-1, *[1] * (x.dim() - 2))
        return train, test, Scaling((1 / std).float().view(shape), (-mean / std).float().view(shape))
    assert isinstance(train, TensorSource) and isinstance(test, TensorSource) and x.dim() == 2, x.shape
    train, test = (TensorSource(_standardized(half.x, mean, std), half.labels) for half in (train, test))
    return train, test, Scaling()


def _standardized(x: Tensor, mean: Tensor, std: Tensor) -> Tensor:
    """Return (x - mean) / std as float32 [N, F]. It is computed in blocks, so that a large table is not copied.

    Raises:
        UserError: there is not enough memory for the result.
    """
    try:
        result = torch.from_numpy(np.empty(x.shape, np.float32))  # torch has no exception of its own for this case
    except MemoryError as error:
        raise UserError(f"the table does not fit into memory ({error}); use fewer rows or columns") from error
    rows = max(1, _CELLS_AT_ONCE // x.shape[1])
    for start in range(0, len(x), rows):
        block = slice(start, start + rows)
        result[block] = (x[block].double() - mean) / std
    return result
