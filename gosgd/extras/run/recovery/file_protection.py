"""Keeps a replaying script from overwriting or deleting the job's files.

A replaying script would rewrite the checkpoints of earlier epochs with a fresh optimizer state, and may clear its
output folder at start-up. It can still create new files. Writes from native code are not intercepted, except those of
torch and safetensors.
"""

import builtins
import contextlib
import functools
import io
import itertools
import os
import shutil
import stat
import time
import weakref
from collections.abc import Callable
from typing import Any

import torch

from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import START
from gosgd.extras.run.recovery.log_files import LogFiles
from gosgd.utils.memory_file import create_memory_file
from gosgd.utils.patches import patch, when_imported, wrap

Function = Callable[..., Any]


def keep_working_directories(ranks: Ranks) -> None:
    """Patch `os.chdir` so that a restarted script returns to its previous working directory instead of a new one.

    Hydra and other tools create a timestamped directory before training, and the script expects its checkpoints there.
    """
    numbers, process, began_at = itertools.count(), os.getpid(), time.time()

    @wrap("python", os, "chdir")
    def change(original: Function, path: Any) -> None:
        original(path)
        if os.getpid() != process or ranks.own.position != START:
            return
        name = f"folder-{ranks.rank}-{ranks.own.host}-{next(numbers)}"
        if not ranks.board.put(name, os.getcwdb()) and os.stat(".").st_mtime >= began_at - 1:
            with contextlib.suppress(OSError):  # the previous directory was temporary and is gone
                original(bytes(ranks.board.get(name) or b"."))


class _UnchangedFile(io.FileIO):
    """A file that is open for reading and writing, but skips changes while `is_protected`."""

    is_protected = True
    outermost: weakref.ref[Any]  # the script's object, which buffers its writes

    def write(self, data: Any) -> int:
        if not self.is_protected:
            return super().write(data)
        self.seek(size := memoryview(data).nbytes, os.SEEK_CUR)
        return size

    def truncate(self, size: int | None = None) -> int:
        return (self.tell() if size is None else size) if self.is_protected else super().truncate(size)


class FileProtection:
    """Discards changes to files that this process has not created, until `end` is called.

    Args:
        logs: handles the files that the script may keep open, and lists gosgd's own folders, which are exempt.
        may_append: returns whether appends are allowed. Appending log lines of earlier epochs would duplicate them, but
            a message about the script's own start-up is new.
        before_new_file: called before tensors are saved to a file that is not protected.
    """

    def __init__(self, logs: LogFiles, may_append: Callable[[], bool], before_new_file: Callable[[], None]) -> None:
        self._logs = logs
        self._may_append = may_append
        self._before_new_file = before_new_file
        self._created: set[str] = set()
        self._is_active = True
        self._unchanged: weakref.WeakSet[_UnchangedFile] = weakref.WeakSet()
        self._sinks: dict[int, tuple[os.stat_result, str]] = {}  # what each descriptor was, and the file it stands for
        self._guard(os, "open", self._open_descriptor)
        for module in (builtins, io):
            self._guard(module, "open", self._open)
        for name in ("remove", "unlink", "rmdir"):
            self._guard(os, name, self._remove)
        for name in ("replace", "rename"):
            self._guard(os, name, self._rename)
        self._guard(os, "mkdir", self._make_folder)
        for module, name in ((os, "link"), (os, "symlink"), (shutil, "copyfile")):
            self._guard(module, name, functools.partial(self._save, "dst"))
        self._guard(shutil, "rmtree", self._remove)
        self._guard(torch, "save", functools.partial(self._save, "f"))
        save_tensors = functools.partial(self._save, "filename")
        when_imported("safetensors.torch", lambda module: self._guard(module, "serialize_file", save_tensors))

    def _guard(self, module: Any, name: str, guarded: Function) -> None:
        original = getattr(module, name)

        @functools.wraps(original)
        def call(*arguments: Any, **options: Any) -> Any:
            if self._is_active and not any(options.get(name) is not None for name in ("dir_fd", "src_dir_fd")):
                return guarded(original, *arguments, **options)
            return original(*arguments, **options)

        patch(module.__name__, module, **{name: call})

    def end(self) -> None:
        """Let the script write again. Writes to files that it still has open, such as logs, are appended."""
        self._is_active = False
        self._logs.end_discarding()
        for raw in self._unchanged:
            if (file := raw.outermost()) is not None and not raw.closed:
                file.flush()
            raw.is_protected = False
        for descriptor, (sink, path) in self._sinks.items():
            with contextlib.suppress(OSError):  # the script has closed it
                if os.path.samestat(os.fstat(descriptor), sink):
                    os.dup2(real := os.open(path, os.O_WRONLY | os.O_APPEND), descriptor, inheritable=False)
                    os.close(real)

    def _is_protected(self, path: Any) -> bool:
        """Return whether a path exists and was not created by this process. A missing path is recorded as created."""
        if not isinstance(path, str | bytes | os.PathLike):
            return False
        name = os.path.abspath(os.fsdecode(path))
        if name in self._created or name.startswith(self._logs.exempt):
            return False
        try:
            status = os.stat(name)
        except OSError:
            status = None
        if status is None or (stat.S_ISREG(status.st_mode) and not status.st_size):  # temporary files begin empty
            self._created.add(name)
            return False
        return stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)

    def _open(self, original: Function, file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        if "r" in mode and "+" in mode and self._is_protected(file):
            return self._open_unchanged(file, mode, *arguments, **options)
        changes = "w" in mode or "x" in mode or ("a" in mode and not self._may_append())
        if not changes or options.get("opener") or not self._is_protected(file):
            return original(file, mode, *arguments, **options)
        return self._logs.discard(original, os.fsdecode(file), mode, *arguments, **options)

    def _open_unchanged(
        self,
        path: Any,
        mode: str,
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        closefd: bool = True,
        opener: Any = None,
    ) -> Any:
        """Open a file in mode `r+`, with the arguments of `open`. It must be readable, and may be too large to copy."""
        file: Any
        file = raw = _UnchangedFile(os.fspath(path), "r+", closefd, opener)
        if buffering:
            file = io.BufferedRandom(raw)
        if "b" not in mode:
            file = io.TextIOWrapper(file, encoding, errors, newline, line_buffering=buffering == 1)
        raw.outermost = weakref.ref(file)
        self._unchanged.add(raw)
        return file

    def _open_descriptor(self, original: Function, path: Any, flags: int, *arguments: Any, **options: Any) -> Any:
        if not flags & os.O_TRUNC or flags & os.O_EXCL or not self._is_protected(path):
            return original(path, flags, *arguments, **options)
        sink = create_memory_file("discarded")
        self._sinks[sink] = os.fstat(sink), os.path.abspath(os.fsdecode(path))
        return sink

    def _save(self, name: str, original: Function, *arguments: Any, **options: Any) -> Any:
        """Call a function that writes to the path in its second argument, `name`, unless that path is protected."""
        path = options[name] if name in options else arguments[1]
        if self._is_protected(path):
            return path
        if name != "dst":
            self._before_new_file()
        return original(*arguments, **options)

    def _remove(self, original: Function, path: Any, *arguments: Any, **options: Any) -> None:
        if not self._is_protected(path):
            original(path, *arguments, **options)

    def _rename(self, original: Function, src: Any, dst: Any, **options: Any) -> None:
        if self._is_protected(src):
            return
        if not self._is_protected(dst):
            original(src, dst, **options)
        elif os.path.isdir(src):
            shutil.rmtree(src)
        else:
            os.unlink(src)

    def _make_folder(self, original: Function, path: Any, *arguments: Any, **options: Any) -> None:
        if not (self._is_protected(path) and os.path.isdir(path)):
            original(path, *arguments, **options)
