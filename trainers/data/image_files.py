"""Search for image files in a folder, and reading of their pixels with Pillow."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import numpy.typing as npt

from gosgd.configs.errors import UserError
from gosgd.configs.installed_packages import install_command
from gosgd.trainers.data.downloads import damaged

SUFFIXES = (".bmp", ".gif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp")


def image_files(folder: Path) -> list[Path]:
    """Image files in a folder and its subfolders, sorted by name."""
    return sorted(path for path in folder.rglob("*") if path.suffix.lower() in SUFFIXES)


def read_image(path: Path, mode: str, needed_by: str, size: int | None = None) -> npt.NDArray[np.uint8]:
    """Read the pixels of an image, [H, W, 3] or [H, W].

    Args:
        mode: `RGB`, or `L` for grey.
        needed_by: feature that needs Pillow, for the error message if it is missing.
        size: side of the square to which the image is resized and cropped; None: keep the size.

    Raises:
        UserError: Pillow is missing or cannot read the file.
    """
    try:
        from PIL import Image, ImageOps
    except ImportError as error:
        raise UserError(f"{needed_by} needs Pillow: {install_command('data')}") from error
    try:
        with Image.open(path) as image:
            if image.format == "EPS":  # whatever its name is: Pillow would run it with Ghostscript
                raise UserError("it is a PostScript program")
            converted = image.convert(mode)
            fitted = ImageOps.fit(converted, (size, size), Image.Resampling.BILINEAR) if size else converted
            return np.array(fitted, dtype=np.uint8)
    except Exception as error:  # a damaged image may raise anything
        raise damaged(path, f"cannot be read as an image ({str(error) or type(error).__name__})") from error
