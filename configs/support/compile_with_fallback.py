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

from gosgd.configs.support.errors import UserError

_log = logging.getLogger("gosgd")
SMALL = 1 << 16
"""Number of elements below which compiling takes longer than it saves."""


class CompiledWithFallback:
    """Function that runs compiled on large tensors, and uncompiled on small ones or if the compiler fails.

    Args:
        function: of tensors, the largest first. It may write its results into arguments, which it must not read.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self._plain = function
        self._compiled: Callable[..., Any] | None = None
        self._failed = False

    def __call__(self, largest: Tensor, *others: Any) -> Any:
        if self._failed or largest.numel() < SMALL or torch.compiler.is_compiling():
            return self._plain(largest, *others)
        try:
            if self._compiled is None:
                check_compiler_cache()
                self._compiled = torch.compile(self._plain, dynamic=True, fullgraph=True)
            return self._compiled(largest, *others)
        except Exception as error:  # missing and broken compilers raise different errors on each platform
            self._failed = True
            _log.warning(
                "%s is not compiled and takes several passes over its tensors: %s",
                self._plain.__name__,
                str(error).strip().partition("\n")[0],
            )
            return self._plain(largest, *others)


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
            f"got {folder}, which belongs to user {owner} and from which torch's compiler would run code; expected a"
            " directory that you own: set TMPDIR to another folder"
        )
