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
COMPILE_BREAK_EVEN_NUMEL = 1 << 33
"""After processing this many elements, eager execution has wasted about as much time as a compilation takes."""


class CompiledWithFallback:
    """Runs a function compiled on large tensors, and eagerly on small tensors or if compilation fails.

    Args:
        function: takes its largest tensor first. Its only side effects may be in-place updates of its arguments.
        fallback: alternative eager implementation, for example to avoid large temporary tensors.
        small: tensors with fewer elements always run eagerly. Defaults to `MIN_COMPILE_NUMEL`.
        after: compilation is deferred until calls on large tensors have processed this many elements in total.
        options: Inductor options.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        fallback: Callable[..., Any] | None = None,
        small: int | None = None,
        after: int = 0,
        options: dict[str, Any] | None = None,
    ) -> None:
        self._function = function
        self._eager = fallback or function
        self._min_numel = small
        self._numel_until_compile = after
        self._options = options
        self._compiled: Callable[..., Any] | None = None
        self._failed = False

    def __call__(self, largest: Tensor, *others: Any) -> Any:
        if self._failed or largest.numel() < (self._min_numel or MIN_COMPILE_NUMEL) or torch.compiler.is_compiling():
            return self._eager(largest, *others)
        if self._numel_until_compile > 0:
            self._numel_until_compile -= largest.numel()
            return self._eager(largest, *others)
        try:
            if self._compiled is None:
                check_compiler_cache()
                log_compilation_start(f"a kernel of {self._function.__module__}")
                self._compiled = torch.compile(self._function, dynamic=True, fullgraph=True, options=self._options)
            return self._compiled(largest, *others)
        except Exception as error:  # missing and broken compilers raise different errors on each platform
            self._failed = True
            _log.warning(
                "%s could not be compiled and falls back to slower eager execution: %s",
                self._function.__name__,
                str(getattr(error, "inner_exception", error)).strip().partition("\n")[0],
            )
            return self._eager(largest, *others)


class CompiledKernel(CompiledWithFallback):
    """A function that needs neither gradients nor autocast, so a change of the caller's modes does not recompile it."""

    def __call__(self, largest: Tensor, *others: Any) -> Any:
        if self._numel_until_compile > 0:
            return super().__call__(largest, *others)
        # The compiler's guards include autocast's dtype and cache, even while it is disabled.
        no_autocast = torch.autocast(largest.device.type, torch.float16, enabled=False, cache_enabled=True)
        with torch.no_grad(), no_autocast:
            return super().__call__(largest, *others)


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
