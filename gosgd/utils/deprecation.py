"""Deprecation warnings for names, options and values from earlier releases."""

from __future__ import annotations

import os
import sys
import warnings
from types import FrameType

_INTERNAL_PACKAGES = ("gosgd", "gosgd_old_names", "pydantic", "importlib")


class GosgdDeprecationWarning(FutureWarning):
    """Warning about a deprecated gosgd feature. Unlike `DeprecationWarning`, Python shows it by default."""


def warn_deprecated(old: str, replacement: str) -> None:
    """Warn that `old` is deprecated, and attribute the warning to the line of the user's program that uses it."""
    if os.environ.get("LOCAL_RANK", "0") != "0":  # warn once per host, because its workers share a terminal
        return
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _INTERNAL_PACKAGES:
        # The warnings module does not count the frames of the import machinery.
        if not frame.f_code.co_filename.startswith("<frozen importlib._bootstrap"):
            level += 1
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated; use {replacement}", GosgdDeprecationWarning, stacklevel=level)
