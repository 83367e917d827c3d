"""A progress bar for work that is usually quick, but can take long."""

import sys
from typing import Any

from tqdm import tqdm


def progress_bar(description: str, total: int, unit: str) -> tqdm[Any]:
    """Return a progress bar that appears after a short delay, and updates rarely if stderr is not a terminal."""
    delay_s, interval_s = (0.5, 0.2) if sys.stderr.isatty() else (2.0, 10.0)
    return tqdm(
        desc=description, total=total, unit=unit, unit_scale=True, leave=False, delay=delay_s, mininterval=interval_s
    )
