"""A `torch.compile` wrapper that falls back to eager execution if compilation fails."""

import contextlib
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
MIN_COMPILE_NUMEL = 1 << 16
"""Tensors with fewer elements run eagerly, because compiling would cost more time than it saves."""


class CompiledWithFallback:
    """Runs a function compiled on large tensors, and eagerly on small tensors or if compilation fails.

    Args:
        function: takes its largest tensor first. Its only side effects may be in-place updates of its arguments.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._compiled: Callable[..., Any] | None = None
        self._failed = False

    def __call__(self, largest: Tensor, *others: Any) -> Any:
        if self._failed or largest.numel() < MIN_COMPILE_NUMEL or torch.compiler.is_compiling():
            return self._function(largest, *others)
        try:
            if self._compiled is None:
                check_compiler_cache()
                log_compilation_start(f"a kernel of {self._function.__module__}")
                self._compiled = torch.compile(self._function, dynamic=True, fullgraph=True)
            return self._compiled(largest, *others)
        except Exception as error:  # missing and broken compilers raise different errors on each platform
            self._failed = True
            _log.warning(
                "%s could not be compiled and falls back to slower eager execution: %s",
                self._function.__name__,
                str(getattr(error, "inner_exception", error)).strip().partition("\n")[0],
            )
            return self._function(largest, *others)


def log_compilation_start(subject: str) -> None:
    """Log the start of a compilation. Uses a warning if logging is not configured, because INFO is hidden then."""
    level = logging.INFO if _log.hasHandlers() else logging.WARNING
    _log.log(level, "compiling %s with torch.compile; this can take minutes", subject)


def check_compiler_cache() -> None:
    """Raise `UserError` if another user owns the `torch.compile` cache directory.

    torch runs code from this directory, and its name is predictable, so an attacker could create it first.
    """
    try:
        from torch._inductor.runtime.cache_dir_utils import default_cache_dir
    except ImportError as error:
        _log.warning("cannot check who owns the torch.compile cache directory (%s)", error)
        return
    folder = Path(default_cache_dir())  # precompiled headers go here even if TORCHINDUCTOR_CACHE_DIR is set
    with contextlib.suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    if (owner := folder.lstat().st_uid) != os.getuid():
        raise UserError(
            f"got the torch.compile cache directory {folder}, which belongs to user {owner}, expected a directory that"
            " you own, because torch runs code from it; set TMPDIR to another directory"
        )
