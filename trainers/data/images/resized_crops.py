"""Applies random resized crops to a batch, reading either full-resolution image files or in-memory tensors."""

from functools import partial

import torch
from torch import Tensor
from torch.nn.functional import interpolate

from gosgd.trainers.data.augmentation import Crops, random_box
from gosgd.trainers.data.batch import supports_pinned_memory
from gosgd.trainers.data.sampling.samples import SampleSource, TensorSource


def resized_crops(source: SampleSource, crops: Crops, indices: Tensor, moves: Tensor) -> tuple[Tensor, Tensor]:
    """Return (uint8 crops, labels). `moves` is a CPU tensor [3, B] with crop seeds in row 0 and flip flags in row 2."""
    assert crops.min_area is not None and source.labels is not None
    if isinstance(source, TensorSource) and source.device.type != "cpu":
        return _resize_on_device(source, crops, indices, moves)
    images = []
    for index, seed, flip in zip(indices.tolist(), moves[0].tolist(), moves[2].tolist(), strict=True):
        sample_box = partial(random_box, crops.min_area, seed)
        if isinstance(source, TensorSource):
            left, top, right, bottom = sample_box(source.x.shape[3], source.x.shape[2])
            pixels = source.x[index : index + 1, :, top:bottom, left:right].float()
            image = interpolate(pixels, crops.shape[1:], mode="bilinear", antialias=True)[0].round().byte()
        else:
            file_index = index if source.indices is None else int(source.indices[index])
            image = source.dataset.read(file_index, crops.shape[-1], sample_box)
        images.append(image.flip(-1) if flip else image)
    return torch.stack(images), source.labels[indices]


def _resize_on_device(source: TensorSource, crops: Crops, indices: Tensor, params: Tensor) -> tuple[Tensor, Tensor]:
    """Resize the whole batch with two matrix products, because `interpolate` needs several kernels for each image."""
    assert crops.min_area is not None
    height, width = source.x.shape[2:]
    boxes = torch.tensor([random_box(crops.min_area, seed, width, height) for seed in params[0].tolist()])
    packed_params = torch.stack([indices, params[2], *boxes.T])
    if supports_pinned_memory(source.device):
        packed_params = packed_params.pin_memory()
    indices, flip, left, top, right, bottom = packed_params.to(source.device, non_blocking=packed_params.is_pinned())
    row_weights = _bilinear_weights(top, bottom, height, crops.shape[1])
    column_weights = _bilinear_weights(left, right, width, crops.shape[2])
    column_weights = torch.where(flip.bool()[:, None, None], column_weights.flip(1), column_weights)
    images, labels = source[indices]
    return (row_weights[:, None] @ images.float() @ column_weights.mT[:, None]).round().byte(), labels


def _bilinear_weights(start: Tensor, stop: Tensor, in_size: int, out_size: int) -> Tensor:
    """Return antialiased bilinear weights [B, out_size, in_size] that resize pixels `start:stop` along one axis."""
    start, stop = start[:, None, None], stop[:, None, None]
    scale = (stop - start) / out_size
    input_centres = torch.arange(in_size, device=start.device) + 0.5
    output_centres = start + scale * (torch.arange(out_size, device=start.device)[:, None] + 0.5)
    triangle_kernel = torch.relu(1 - (input_centres - output_centres).abs() / scale.clamp_min(1))
    weights = triangle_kernel * ((start < input_centres) & (input_centres < stop))
    return weights / weights.sum(2, keepdim=True)
