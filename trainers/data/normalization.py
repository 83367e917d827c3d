"""Normalization of samples by the mean and standard deviation of the training set."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Literal, Self

import numpy as np
import torch
from pydantic import model_validator
from torch import Tensor

from gosgd.configs.schema_base import Config, Field
from gosgd.trainers.data.batch import get_inputs
from gosgd.trainers.data.imputation import impute
from gosgd.trainers.data.preprocessing import Preprocessing, TargetScale
from gosgd.trainers.data.sampling.samples import SampleSource, TensorSource
from gosgd.trainers.hub.image_processor import infer_image_spec
from gosgd.utils.errors import UserError

# Number of samples used to estimate a lazily loaded dataset's mean and std, to about two significant digits.
SAMPLES_FOR_MOMENTS = 2000
_SAMPLES_PER_CHUNK = 32
_CELLS_PER_CHUNK = 2**14


class GivenStatistics(Config):
    """Normalization of images with other statistics than those of the training set.

    Attributes:
        mean: per-channel mean, for pixels from 0 to 1.
        std: standard deviation of each channel, in the same unit.
        model: take `mean` and `std` from the image processor of this model (a folder or Hub name).
    """

    alternatives = ("mean", "model")
    mean: list[Annotated[float, Field(ge=0, le=1)]] | None = None
    std: list[Annotated[float, Field(gt=0, le=1)]] | None = None
    model: str | None = Field(default=None, min_length=1)

    @model_validator(mode="after")
    def _check_lengths(self) -> Self:
        if len(self.mean or []) != len(self.std or []):
            raise UserError(f"got mean {self.mean} and std {self.std}, expected one value of each for every channel")
        return self

    def mean_and_std(self, channels: int) -> tuple[list[float], list[float]]:
        mean, std = (self.mean or [], self.std or []) if self.model is None else infer_image_spec(self.model)[:2]
        if len(mean) != channels:
            raise UserError(
                f"got {channels}-channel images, expected {len(mean)} channels for {self.model or 'data.normalize'};"
                " with data.name=image_folder, set data.grayscale=true for 1 channel or data.grayscale=false for 3"
            )
        return mean, std

    def warnings(self, side: int) -> list[str]:
        """Return a warning if the images are less than half the size that the model was pretrained on."""
        if self.model is None or 2 * side >= (pretrained_side := infer_image_spec(self.model).side):
            return []
        return [
            f"{self.model} was trained on images of {pretrained_side} pixels, and gets {side}; see data.size of"
            " image_folder"
        ]


def input_dtype(model: torch.nn.Module) -> torch.dtype:
    """Return the dtype of a model's floating-point inputs: float64 after `model.double()`, otherwise float32."""
    dtypes = {tensor.dtype for tensor in (*model.parameters(), *model.buffers()) if tensor.is_floating_point()}
    return torch.float64 if dtypes == {torch.float64} else torch.float32


@dataclass
class Scaling:
    """Converts inputs to `dtype` and computes `raw * gain + shift`. Gain and shift have shape [C, 1, 1] or [F].

    Without a gain, floating-point samples are only converted, and others, such as token ids, are not changed.
    """

    gain: Tensor | None = None  # multiplicative factor, such as 1 / std
    shift: Tensor | float = 0.0  # additive offset, such as -mean / std

    def __call__(self, raw: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
        x = raw.to(dtype) if self.gain is not None or raw.is_floating_point() else raw
        return x if self.gain is None else (x * self.gain).add_(self.shift)

    def to(self, device: torch.device) -> Scaling:
        gain = None if self.gain is None else self.gain.to(device)
        return Scaling(gain, self.shift.to(device) if isinstance(self.shift, Tensor) else self.shift)


def moments(x: Tensor) -> tuple[Tensor, Tensor]:
    """Mean and standard deviation of each channel (dimension 1) over all samples and positions, float64 [C].

    A channel without variance gets standard deviation 1, so that it is only centred.
    """
    if x.dtype == torch.uint8:
        return _uint8_moments([x])
    channel_moments = [torch.var_mean(channel.flatten().double(), correction=0) for channel in x.unbind(1)]
    variance, mean = (torch.stack(part) for part in zip(*channel_moments, strict=True))
    return _mean_and_safe_std(mean, variance)


def _uint8_moments(batches: Iterable[Tensor]) -> tuple[Tensor, Tensor]:
    histograms = [torch.stack([channel.flatten().bincount(minlength=256) for channel in x.unbind(1)]) for x in batches]
    pixel_counts = torch.stack(histograms).sum(0).double()
    probabilities = pixel_counts / pixel_counts[0].sum().item()
    pixel_values = torch.arange(256, dtype=torch.float64)
    mean = probabilities @ pixel_values
    return _mean_and_safe_std(mean, (probabilities * (pixel_values - mean[:, None]) ** 2).sum(1))


def _mean_and_safe_std(mean: Tensor, variance: Tensor) -> tuple[Tensor, Tensor]:
    std = variance.sqrt()
    return mean, torch.where(std > 1e-12 * mean.abs(), std, 1.0)


def fit_target_scale(batches: Iterable[Tensor]) -> TargetScale:
    """Compute the mean and standard deviation of each regression target over `batches`."""
    variance, mean = torch.var_mean(target_matrix(batches), 0, correction=0)
    return target_scale(mean, variance)


def target_matrix(batches: Iterable[Tensor]) -> Tensor:
    """Concatenate batches of regression targets as float64 [N, K]."""
    targets = torch.cat([batch.reshape(len(batch), -1).cpu().double() for batch in batches])
    if num_invalid := int((~targets.isfinite()).sum()):
        raise UserError(
            f"got NaN or infinity in {num_invalid:,} of the targets, expected numbers; remove these samples"
        )
    return targets


def target_scale(mean: Tensor, variance: Tensor) -> TargetScale:
    """Return the mean and std for standardizing regression targets. A constant target gets a std of 1."""
    mean, std = _mean_and_safe_std(mean, variance)
    return TargetScale(mean=mean.tolist(), std=std.tolist())


def uint8_scaling(x: Tensor) -> Scaling:
    """Return a `Scaling` that maps uint8 inputs to [0, 1] and does not rescale other dtypes."""
    return Scaling(torch.tensor(1 / 255, device=x.device)) if x.dtype == torch.uint8 else Scaling()


def normalization_statistics(
    train: SampleSource, normalize: bool | Literal["symmetric"] | GivenStatistics, full_scale: float | None
) -> tuple[list[float], list[float]] | tuple[None, None]:
    """Return the mean and std for the `data.normalize` option. `full_scale` is the maximum pixel value, if any."""
    if normalize is False:
        return (None, None) if full_scale is None else ([0.0], [full_scale])
    if normalize is True:
        mean, std = _moments_of_source(train)
        return mean.tolist(), std.tolist()
    if full_scale is None:
        dtype = get_inputs(train[:1]).dtype
        raise UserError(
            f"data.normalize: got {normalize}, which applies only to 8-bit images, but the samples are {dtype}; set"
            " data.normalize=true"
        )
    if isinstance(normalize, GivenStatistics):
        means, stds = normalize.mean_and_std(get_inputs(train[:1]).shape[1])
        return [full_scale * value for value in means], [full_scale * value for value in stds]
    return [full_scale / 2], [full_scale / 2]


def _moments_of_source(source: SampleSource) -> tuple[Tensor, Tensor]:
    if isinstance(source, TensorSource):
        return moments(source.x)
    num_samples = min(len(source), SAMPLES_FOR_MOMENTS)
    index_chunks = torch.split(torch.arange(num_samples) * len(source) // num_samples, _SAMPLES_PER_CHUNK)
    return _uint8_moments(get_inputs(source[indices]) for indices in index_chunks)


def image_scaling(preprocessing: Preprocessing) -> Scaling:
    """Return the transform (pixels - mean) / std for batches of 8-bit images. Other inputs are not rescaled."""
    if preprocessing.full_scale is None:
        return Scaling()
    mean, std = torch.tensor([preprocessing.mean, preprocessing.std], dtype=torch.float64)
    shape = () if len(mean) == 1 else (-1, *[1] * (len(preprocessing.raw_shape) - 1))
    return Scaling((1 / std).float().view(shape), (-mean / std).float().view(shape))


def normalized_table(source: SampleSource, preprocessing: Preprocessing) -> SampleSource:
    """Fill in missing values and standardize the features of a table. Non-tabular data is returned unchanged."""
    if preprocessing.table is not None and isinstance(source, TensorSource):
        impute(source.x, preprocessing.imputed or preprocessing.mean)
    if preprocessing.mean is None or preprocessing.full_scale is not None:
        return source
    assert isinstance(source, TensorSource) and source.x.dim() == 2, source
    return TensorSource(standardized(source.x, preprocessing), source.labels)


def standardized(x: Tensor, preprocessing: Preprocessing) -> Tensor:
    """Return (x - mean) / std as float32 [N, F]. It is computed in blocks, so that a large table is not copied."""
    try:
        result = torch.from_numpy(np.empty(x.shape, np.float32))  # unlike torch, NumPy raises MemoryError
    except MemoryError as error:
        raise UserError(f"the table does not fit into memory ({error}); use fewer rows or columns") from error
    mean, std = torch.tensor([preprocessing.mean, preprocessing.std], dtype=torch.float64)
    rows_per_chunk = max(1, _CELLS_PER_CHUNK // x.shape[1])
    for start in range(0, len(x), rows_per_chunk):
        row_slice = slice(start, start + rows_per_chunk)
        result[row_slice] = (x[row_slice].double() - mean) / std
    return result
