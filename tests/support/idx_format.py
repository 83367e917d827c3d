"""The idx format of the MNIST files."""

from typing import Any

import numpy as np


def idx(array: Any) -> bytes:
    """Encode an array as an idx file of unsigned bytes."""
    sizes = b"".join(size.to_bytes(4, "big") for size in array.shape)
    return bytes([0, 0, 8, array.ndim]) + sizes + array.astype(np.uint8).tobytes()
