"""Finds image files and decodes them with Pillow, handling EXIF orientation, transparency and high bit depths."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np
import numpy.typing as npt

from gosgd.trainers.data.augmentation import Box
from gosgd.trainers.data.files.folder_listing import list_folder
from gosgd.trainers.data.files.read_errors import damaged_file_error
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import install_command

if TYPE_CHECKING:
    from PIL.Image import Image

Background = Literal["white", "black"]
CropBoxFn = Callable[[int, int], Box]
"""A function that returns a crop box, given the image's width and height."""

IMAGE_SUFFIXES = (
    *(".bmp", ".gif", ".png", ".tif", ".tiff", ".webp", ".avif"),
    *(".jfif", ".jp2", ".jpe", ".jpeg", ".jpg"),
    *(".pbm", ".pgm", ".pnm", ".ppm"),
)
# A transparent image gets a black background if all its visible pixels are this bright, as white would hide them.
_NEAR_WHITE_THRESHOLD = 224


class UnreadableImageError(UserError):
    """Raised when a file is empty, corrupt or not an image."""


def image_files(folder: Path) -> list[Path]:
    """Return the image files in a folder and its subfolders, sorted by name and without hidden ones."""
    return list_folder(folder, IMAGE_SUFFIXES).files


def read_image(
    path: Path | Image,
    mode: str,
    needed_by: str,
    size: int | None = None,
    *,
    white: float | None = None,
    background: Background | None = None,
    part: CropBoxFn | None = None,
) -> npt.NDArray[np.uint8]:
    """Decode an image to an array [H, W, 3] or [H, W], applying its EXIF orientation.

    Args:
        path: a file path or a Pillow image.
        mode: `RGB`, or `L` for grey.
        needed_by: feature that needs Pillow, for the error message if it is missing.
        size: side of the square to which the image is resized and cropped; None: keep the size.
        white: pixel value that maps to 255 in images with more than 8 bits; None: infer it from the brightest pixel.
        background: colour behind transparent pixels; None: white, unless all visible pixels are nearly white.
        part: maps (width, height) to the crop box that is resized; by default the largest centred square is used.

    Raises:
        UnreadableImageError: the file is empty, corrupt or not an image.
        UserError: Pillow is missing, the system cannot read the file, or a pixel is outside 0 ... `white`.
    """
    with _open_image(path, needed_by) if isinstance(path, Path) else nullcontext(path) as image:
        from PIL import Image, ImageOps

        upright_image = ImageOps.exif_transpose(image)
    if _is_high_bit_depth(upright_image):
        upright_image = Image.fromarray(_to_uint8(np.asarray(upright_image), white, path))
    elif upright_image.has_transparency_data:
        upright_image = _composite_on_background(upright_image.convert("RGBA"), background)
    try:
        converted = upright_image.convert(mode)
    except ValueError as error:
        raise UserError(f"{path}: got an image in the colour space {upright_image.mode}; save it as RGB") from error
    if size and part is not None:
        return np.array(converted.crop(part(*converted.size)).resize((size, size), Image.Resampling.BILINEAR))
    resized_image = ImageOps.fit(converted, (size, size), Image.Resampling.BILINEAR) if size else converted
    return np.array(resized_image, dtype=np.uint8)


def max_high_bit_depth_pixel(paths: Iterable[Path], needed_by: str) -> float | None:
    """Return the maximum pixel value over all images with more than 8 bits; None if there are no such images."""
    image_maxima = []
    for path in paths:
        with suppress(UnreadableImageError), _open_image(path, needed_by) as image:
            if _is_high_bit_depth(image):
                image_maxima.append(float(np.asarray(image).max()))
    return max(image_maxima, default=None)


def infer_white_level(brightest: float) -> float:
    """Guess the pixel value that represents white (1, 255 or 65,535) from the brightest pixel."""
    if brightest <= 1:
        return 1.0
    return 255.0 if brightest <= 255 else 65535.0


@contextmanager
def _open_image(path: Path, needed_by: str) -> Iterator[Image]:
    try:
        from PIL import Image
    except ImportError as error:
        raise UserError(f"{needed_by} needs Pillow: {install_command('data')}") from error
    try:
        if not path.stat().st_size:
            raise UserError("the file is empty")
        with Image.open(path) as image:
            if image.format == "EPS":  # Pillow would execute the file with Ghostscript, whatever its extension
                raise UserError("the file is a PostScript program, not an image")
            yield image
    except Exception as error:  # a damaged image may raise anything
        problem = f"cannot be read as an image ({str(error) or type(error).__name__})"
        # Abort on I/O or memory errors instead of skipping the image. They may hit only some workers, which would
        # then have different datasets.
        if isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno not in (None, errno.ENOENT)):
            raise damaged_file_error(path, problem) from error
        raise UnreadableImageError(f"{path}: {problem}") from error


def _is_high_bit_depth(image: Image) -> bool:
    """Return whether an image is greyscale with over 8 bits, which `Image.convert` would clip instead of rescaling."""
    return image.mode.startswith(("I", "F"))


def _to_uint8(pixels: npt.NDArray[np.generic], white: float | None, path: Path | Image) -> npt.NDArray[np.uint8]:
    values = pixels.astype(np.float64)
    darkest, brightest = values.min(), values.max()
    white = white or infer_white_level(brightest)
    if not 0 <= darkest <= brightest <= white:
        hint = "set data.white to the value of white" if darkest >= 0 else "save it with values from 0 upwards"
        raise UserError(f"{path}: got pixels from {darkest:g} to {brightest:g}, expected 0 to {white:g}; {hint}")
    return (values * 255 / white).astype(np.uint8)  # rounds down, as Pillow does


def _composite_on_background(image: Image, background: Background | None) -> Image:
    from PIL import Image

    if background is None:
        visible_pixels = np.asarray(image.convert("L"))[np.asarray(image.getchannel("A")) > 0]
        background = "black" if visible_pixels.size and visible_pixels.min() >= _NEAR_WHITE_THRESHOLD else "white"
    return Image.alpha_composite(Image.new("RGBA", image.size, background), image)
