"""MNIST-M (Ganin and Lempitsky 2015): MNIST digits blended with photo patches as |patch − digit| in each channel.

The split into training, validation and test set follows Blot's thesis, 4.4.3.1.
"""

from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import torch

from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import DATA, FilesConfig
from gosgd.trainers.data.files.read_errors import damaged_file_error
from gosgd.trainers.data.images.image_files import IMAGE_SUFFIXES, image_files, read_image
from gosgd.trainers.data.images.mnist import MnistConfig, mnist
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.utils.errors import UserError

_VALIDATION_DIVISOR = 12
"""The last twelfth of MNIST's training images, 5,000 of 60,000, is for validation."""


class MnistMConfig(FilesConfig):
    """MNIST digits blended with patches of natural images; `root` and `download` refer to MNIST."""

    name: Literal["mnist_m"] = "mnist_m"
    backgrounds: str = Field(
        min_length=1, description="folder of natural images, or an .npz with an array images [N, H, W, 3] of bytes"
    )
    mix_seed: int = Field(default=0, ge=0, lt=2**32, description="seed for choosing the background patches")


@DATA.register(MnistMConfig)
def mnist_m(config: MnistMConfig) -> RawData:
    """Blend each MNIST digit with a random background patch. The validation digits are never used for training."""
    digits = mnist(MnistConfig(root=config.root, download=config.download))
    train, test = digits.train, digits.test
    assert isinstance(train, TensorSource) and isinstance(test, TensorSource)
    side = train.x.shape[-1]
    images = _read_backgrounds(Path(config.backgrounds).expanduser(), side)
    train_size = len(train) - len(train) // _VALIDATION_DIVISOR
    blended = _blend_with_backgrounds(train.x, train.labels, images, np.random.RandomState(config.mix_seed))
    train_source = TensorSource(blended.x[:train_size], blended.labels[:train_size])
    if config.held_out == "validation":
        return RawData(
            train_source,
            TensorSource(blended.x[train_size:], blended.labels[train_size:]),
            digits.classes,
            is_validation=True,
        )
    # A separate generator keeps the test backgrounds independent of the number of training digits.
    test_generator = np.random.RandomState([config.mix_seed, 1])
    return RawData(train_source, _blend_with_backgrounds(test.x, test.labels, images, test_generator), digits.classes)


def _blend_with_backgrounds(
    digits: torch.Tensor, labels: torch.Tensor, images: list[npt.NDArray[np.uint8]], rng: np.random.RandomState
) -> TensorSource:
    """Blend each digit [N, 1, H, W] with a random background patch as |patch − digit|, giving uint8 [N, 3, H, W]."""
    num_digits, _, height, width = digits.shape
    # For each digit, draw three numbers in [0, 1) that select a background image and the patch's top and left offsets.
    uniform_draws: Any = rng.random_sample((num_digits, 3))
    image_indices = (uniform_draws[:, 0] * len(images)).astype(np.int64)
    blended_images = np.empty((num_digits, 3, height, width), np.uint8)
    for index, image in enumerate(images):
        digit_indices = np.flatnonzero(image_indices == index)
        tops = (uniform_draws[digit_indices, 1] * (image.shape[0] - height + 1)).astype(np.int64)
        lefts = (uniform_draws[digit_indices, 2] * (image.shape[1] - width + 1)).astype(np.int64)
        windows = np.lib.stride_tricks.sliding_window_view(image, (height, width), axis=(0, 1))
        blended_images[digit_indices] = windows[tops, lefts]
    digit_pixels = np.broadcast_to(digits.numpy(), blended_images.shape)
    np.subtract(np.maximum(blended_images, digit_pixels), np.minimum(blended_images, digit_pixels), out=blended_images)
    return TensorSource(torch.from_numpy(blended_images), labels)


def _read_backgrounds(path: Path, side: int) -> list[npt.NDArray[np.uint8]]:
    """Load RGB backgrounds [H, W, 3] from a folder or an .npz file. H and W must be at least `side`."""
    if path.is_file() and path.suffix == ".npz":
        images = _read_npz(path)
        names = [f"{path}: images[{index}]" for index in range(len(images))]
    elif path.is_dir():
        names = [str(file) for file in image_files(path)]
        images = [read_image(Path(name), "RGB", "a folder of backgrounds") for name in names]
    else:
        raise UserError(
            f"data.backgrounds: found no {path} (in {Path.cwd()}), expected a folder of images or an .npz with an array"
            " images [N, H, W, 3]"
        )
    if not images:
        raise UserError(f"data.backgrounds: {path} holds no images ({', '.join(IMAGE_SUFFIXES)})")
    for name, image in zip(names, images, strict=True):
        if min(image.shape[:2]) < side:
            raise UserError(
                f"{name}: got an image of {image.shape[1]}x{image.shape[0]} pixels, expected at least {side}x{side}"
            )
    return images


def _read_npz(path: Path) -> list[npt.NDArray[np.uint8]]:
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as archive:
            images = archive.get("images")
    except Exception as error:  # a damaged file may raise anything
        raise damaged_file_error(path, f"cannot be read as .npz ({error})") from error
    if images is None or images.dtype != np.uint8 or images.ndim != 4 or images.shape[3] != 3:
        actual_desc = "no array images" if images is None else f"images {images.dtype} {list(images.shape)}"
        raise UserError(f"{path}: got {actual_desc}, expected images uint8 [N, H, W, 3]")
    return list(images)
