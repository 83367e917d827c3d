"""Compilation of functions, with the uncompiled function as a fallback if the compiler fails."""

from __future__ import annotations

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
SMALL = 1 << 16
"""Number of elements below which compiling takes longer than it saves."""
PAYS_OFF = 1 << 33
"""Number of elements after which the further passes of an uncompiled function have cost about as much as compiling."""


class CompiledWithFallback:
    """Function that runs compiled on large tensors, and uncompiled on small ones or if the compiler fails.

    Args:
        function: of tensors, the largest first. Its only side effects may be changes of them.
        fallback: runs instead of the uncompiled function, for example because that needs large temporary tensors.
        small: number of elements below which it is never compiled; `SMALL` by default.
        after: number of elements that large tensors must have had in all calls together before it is compiled.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        fallback: Callable[..., Any] | None = None,
        small: int | None = None,
        after: int = 0,
    ) -> None:
        self._function = function
        self._plain = fallback or function
        self._small = small
        self._elements_to_go = after
        self._compiled: Callable[..., Any] | None = None
        self._failed = False

    def __call__(self, largest: Tensor, *others: Any) -> Any:
        if self._failed or largest.numel() < (self._small or SMALL) or torch.compiler.is_compiling():
            return self._plain(largest, *others)
        if self._elements_to_go > 0:
            self._elements_to_go -= largest.numel()
            return self._plain(largest, *others)
        try:
            if self._compiled is None:
                check_compiler_cache()
                announce_compilation(f"a kernel of {self._function.__module__}")
                self._compiled = torch.compile(self._function, dynamic=True, fullgraph=True)
            return self._compiled(largest, *others)
        except Exception as error:  # missing and broken compilers raise different errors on each platform
            self._failed = True
            _log.warning(
                "%s could not be compiled and falls back to slower eager execution: %s",
                self._function.__name__,
                str(getattr(error, "inner_exception", error)).strip().partition("\n")[0],
            )
            return self._plain(largest, *others)


def announce_compilation(subject: str) -> None:
    """Log that a compilation begins. A program that has not set up logging shows only warnings, so it gets one."""
    level = logging.INFO if _log.hasHandlers() else logging.WARNING
    _log.log(level, "compiling %s with torch.compile; this can take minutes", subject)


def check_compiler_cache() -> None:
    """Check the folder from which torch's compiler runs code: its name is known, so that others can create it first.

    Raises:
        UserError: it belongs to another user.
    """
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    folder = Path(default_cache_dir())  # has compiled headers even if TORCHINDUCTOR_CACHE_DIR names another folder
    with contextlib.suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    if (owner := folder.lstat().st_uid) != os.getuid():
        raise UserError(
            f"got the torch.compile cache directory {folder}, which belongs to user {owner}, expected a directory that"
            " you own, because torch runs code from it; set TMPDIR to another directory"
        )
