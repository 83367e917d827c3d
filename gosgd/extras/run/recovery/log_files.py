"""Makes each step appear exactly once in a script's logs, even if the script is restarted or resumed.

At the start of each step, a process flushes the logs and records their sizes. After a restart, output from before the
last recorded step is discarded. Output from that step is buffered, and only the lines missing from the log are
appended. Nothing is ever removed from a log, and nothing is discarded unless gosgd itself replays the steps.
"""

import builtins
import contextlib
import io
import json
import logging
import os
import re
import stat
import sys
import threading
import time
import traceback
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.ranks.status import END
from gosgd.extras.run.terminal import CONTINUES
from gosgd.utils.atomic_files import make_private_dir
from gosgd.utils.memory_file import create_memory_file
from gosgd.utils.patches import patch, wrap

Function = Callable[..., Any]

_log = logging.getLogger("gosgd")

_BEFORE_TRAINING = -1
_MAX_LOGS = 64
_MTIME_MARGIN_S = 0.1
"""The margin for comparing a file's modification time, which comes from a coarser clock."""
_NUMBERS = re.compile(rb"[-+\d.\s]+")
_TIMES = re.compile(rb"\d+[-/:]\d+[-/:]\d+([.,]\d+)?")


class _Stream:
    """A file-like handle for stdout or stderr that remembers the original destination."""

    closed = False

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.real = os.dup(descriptor)

    @property
    def path(self) -> str:
        """The path of the file that the stream wrote to before any redirection."""
        return os.readlink(f"/proc/self/fd/{self.real}")

    def fileno(self) -> int:
        return self._descriptor

    def flush(self) -> None:
        (sys.stdout if self._descriptor == 1 else sys.stderr).flush()


class _Log:
    """A log file, meaning any file that the script appends to or keeps open for writing.

    Attributes:
        position, size: the last step at whose start the log was complete, and the log's size in bytes at that time.
        further: (path, offset) pairs of other files that hold lines of that step. Each process of a rank writes its
            standard output to a separate file.
        sink: the file descriptor to which the script's writes are redirected, or None if they go to the file.
        is_held: whether the sink buffers the writes. Otherwise it discards them.
        is_replaced: whether the script has opened the file with mode "w", and the truncation has been deferred.
    """

    def __init__(self, path: str, position: int, size: int, *further: tuple[str, int]) -> None:
        self.path = path
        self.position = position
        self.size = size
        self.further = list(further)
        self.stream: _Stream | None = None
        self.files: list[weakref.ref[Any]] = []
        self.sink: int | None = None
        self.is_held = self.is_replaced = self.is_stream = self.was_opened = False

    def open_files(self) -> list[Any]:
        files = [file for reference in self.files if (file := reference()) is not None and not file.closed]
        if len(files) != len(self.files):
            self.files = list(map(weakref.ref, files))
        return files

    def divert(self, is_held: bool) -> None:
        """Redirect writes to a new sink that buffers them if `is_held`, or discards them. Drop any earlier buffer."""
        sink = create_memory_file("log") if is_held else os.open(os.devnull, os.O_RDWR)
        self._redirect_to(sink)
        self.sink, self.is_held = sink, is_held

    def release(self, lacking: Callable[[bytes], bytes]) -> None:
        """End the redirection, and append `lacking(buffered_output)` to the file."""
        assert self.sink is not None
        self.flush()
        held = os.pread(self.sink, os.fstat(self.sink).st_size, 0) if self.is_held else b""
        with contextlib.suppress(OSError):  # the script has removed the folder, or the disk is full
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
            real = os.open(self.path, flags, 0o666) if self.stream is None else os.dup(self.stream.real)
            with io.FileIO(real, "a") as file:
                file.write(lacking(held))
                self._redirect_to(real)
        self.sink, self.is_held, self.is_replaced, self.was_opened = None, False, False, True

    def _redirect_to(self, descriptor: int) -> None:
        self.flush()
        for file in self.open_files():
            os.dup2(descriptor, file.fileno(), inheritable=self.stream is not None)
        if self.sink is not None:
            os.close(self.sink)

    def flush(self) -> None:
        for file in self.open_files():
            with contextlib.suppress(OSError, ValueError):  # the script gets this error at its own next write
                file.flush()

    def measure(self, position: int) -> None:
        """Flush the log, and record its size at the start of the step `position`."""
        self.flush()
        with contextlib.suppress(OSError):
            if self.was_opened:
                self.size, self.was_opened = os.stat(self.path).st_size, False
            for file in self.open_files():  # over NFS, `stat` would wait for the server in each step
                self.size = max(self.size, os.lseek(file.fileno(), 0, os.SEEK_CUR))
        self.position, self.further = position, []


class LogFiles:
    """Redirects one rank's logs during a replay. Until `follow` is called, it only serves `FileProtection`.

    Args:
        folder: holds each rank's JSON record of its log sizes.
        exempt: gosgd's own folders, whose files are never redirected.

    Attributes:
        ended_at: the position at which the script ran to completion; None if it has not, or has trained since.
        stopped_with: the fingerprint of the weights when the script last exited on its own after a signal.
        may_repeat: False once it is known that this process replays no steps, so that all its output is new.
    """

    def __init__(self, folder: Path, board: Board, rank: int, exempt: tuple[str, ...]) -> None:
        self._folder = folder
        self._board = board
        self._rank = rank
        self.exempt = exempt
        self._logs: dict[str, _Log] = {}
        self._remembered: dict[str, Any] = {}
        self._counts: Counter[str] = Counter()
        self._position = _BEFORE_TRAINING
        self._calls = 0
        self._last_call = _BEFORE_TRAINING, 0
        self._record: int | None = None
        self._record_bytes = 0
        self.ended_at: int | None = None
        self.stopped_with: str | None = None
        self.may_repeat = True
        self._thread: tuple[int, int] | None = None

    @property
    def is_followed(self) -> bool:
        """Whether log tracking is on and the caller is in the process and thread that called `follow`."""
        return self._thread == (os.getpid(), threading.get_ident())

    def follow(self) -> None:
        """Read the log sizes that this rank's earlier processes recorded, and track all files opened from now on."""
        self._thread = os.getpid(), threading.get_ident()
        record = _read_record(self._path_of_record(self._rank))
        self._logs = {name: _Log(*entry) for name, entry in record.get("logs", {}).items()}
        self._remembered = record.get("remembered", {"began_at": time.time() - _MTIME_MARGIN_S})
        self.ended_at = record.get("ended_at")
        self.stopped_with = record.get("stopped_with")
        self._last_call = tuple(record.get("last_call", self._last_call))
        for log in self._logs.values():
            log.is_stream = True
        for name, descriptor in (("stdout", 1), ("stderr", 2)):
            log = self._logs.setdefault(name, _Log("", _BEFORE_TRAINING, 0))
            log.stream, log.is_stream = _Stream(descriptor), True
            log.files = [weakref.ref(log.stream)]
        wrap("python", builtins, "open")(self._open)
        patch("python", io, open=builtins.open)
        wrap("python", threading, "excepthook")(self._show_error_of_thread)

    def _show_error_of_thread(self, original: Function, failure: threading.ExceptHookArgs) -> None:
        """Log a thread's exception as a warning during a replay, because stderr is being discarded."""
        if self._logs["stderr"].sink is not None and failure.exc_type is not SystemExit:
            lines = traceback.format_exception(failure.exc_type, failure.exc_value, failure.exc_traceback)
            _log.warning(
                "a thread of rank %d has failed while fast-forwarding after a restart: %s%s",
                self._rank,
                lines[-1],
                "".join(lines),
            )
        original(failure)

    def stop_following(self) -> None:
        """Stop tracking and redirecting the logs, because the script will not be replayed."""
        if self._thread is not None:
            self.begin_training(continues=False)
            self._thread = None

    # ---- the script opens a file

    def _open(self, original: Function, file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        is_usual = isinstance(file, str | os.PathLike) and not options.get("opener") and self.is_followed
        if not is_usual or not ("a" in mode or "w" in mode) or (path := os.path.abspath(file)).startswith(self.exempt):
            return original(file, mode, *arguments, **options)
        log = self._logs.get(path)
        if log is not None and self._is_continued(log, "w" in mode):
            return self._open_sink(log, original, file, mode, *arguments, **options)
        opened = original(file, mode, *arguments, **options)
        status = os.fstat(opened.fileno())
        if stat.S_ISREG(status.st_mode):
            if log is None or "w" in mode or not status.st_size:
                log = self._begin_log(path, status.st_size, is_stream="a" in mode)
            log.files.append(weakref.ref(opened))
            log.was_opened = True
        return opened

    def _is_continued(self, log: _Log, replaces: bool) -> bool:
        """Return whether the log already contains what the script is about to write, so that writes go to its sink."""
        if not os.path.exists(log.path) or log.position < self._position or log.position == _BEFORE_TRAINING:
            return False
        if self._position == _BEFORE_TRAINING and replaces and log.sink is None:
            log.divert(is_held=True)
        log.is_replaced |= self._position == _BEFORE_TRAINING and replaces
        return log.sink is not None and not (replaces and log.position == self._position)

    def _begin_log(self, path: str, size: int, is_stream: bool) -> _Log:
        earlier = self._logs.pop(path, None)
        log = self._logs[path] = _Log(path, self._position, size)
        log.is_stream = is_stream
        if earlier is not None:
            if earlier.sink is not None:
                earlier.release(lambda held: b"")
            log.files = earlier.files
        if len(self._logs) > _MAX_LOGS:
            closed = (name for name, one in self._logs.items() if one.sink is None and not one.open_files())
            self._logs.pop(next((name for name in closed if name != path), ""), None)
        if is_stream or (earlier is not None and earlier.is_stream):
            self._write_record()
        return log

    def _open_sink(self, log: _Log, original: Function, file: Any, mode: str, *arguments: Any, **options: Any) -> Any:
        opened = original(file, mode, *arguments, **options | {"opener": lambda *_: os.dup(log.sink or 0)})
        log.files.append(weakref.ref(opened))
        return opened

    def discard(self, original: Function, file: Any, mode: str, *arguments: Any, **options: Any) -> Any:
        """Open a file but discard writes to it. If it is still open after the replay, later writes are appended."""
        path = os.path.abspath(file)
        log = self._logs.get(path)
        if log is not None and log.is_stream and self.is_followed:
            return original(file, mode, *arguments, **options)
        if log is None or log.sink is None:
            for name in [name for name, one in self._logs.items() if one.position == END and not one.open_files()]:
                os.close(self._logs.pop(name).sink or 0)
            log = self._logs[path] = _Log(path, END, 0)
            log.divert(is_held=False)
        return self._open_sink(log, original, file, mode.replace("x", "w"), *arguments, **options)

    def end_discarding(self) -> None:
        """Reconnect the files from `discard` that are still open to the real files, and forget the closed ones."""
        for name, log in list(self._logs.items()):
            if log.position == END and log.open_files():
                log.release(lambda held: b"")
                log.measure(self._position)
            elif log.position == END:
                os.close(self._logs.pop(name).sink or 0)

    # ---- the progress of the script

    def prepare_training(self) -> None:
        """Start buffering the open logs once the script has built its model, as it may evaluate before the first step.

        Files that are not open yet are left alone, because the script may append a message about its own restart.
        """
        for log in self._continued():
            if log.sink is None and log.open_files():
                log.divert(is_held=True)

    def begin_training(self, continues: bool, shown_until: int = 0) -> None:
        """Start discarding repeated output if this process `continues` an earlier one, or else let all output through.

        Args:
            shown_until: the position up to which earlier processes printed output, used if they left no record.
        """
        for log in self._logs.values():
            if log.stream is not None and log.position == _BEFORE_TRAINING and continues and shown_until:
                log.position = shown_until
        for log in list(self._continued()):
            if continues:
                log.divert(is_held=False)
                log.is_replaced = False
                continue
            if log.is_replaced:
                os.truncate(log.path, 0)
            if log.sink is not None:
                log.release(lambda held: held)
            log.position, log.was_opened = _BEFORE_TRAINING, True  # its recorded size is out of date
        self.may_repeat = continues
        if not continues:
            self._last_call = _BEFORE_TRAINING, 0

    def _continued(self) -> Iterator[_Log]:
        for log in self._logs.values():
            is_there = log.stream is not None or os.path.exists(log.path)
            if _BEFORE_TRAINING < log.position < END and is_there:
                yield log

    @property
    def is_step_logged(self) -> bool:
        """Whether an earlier process of this rank already began the current step, and so may have logged it."""
        return self._logs["stdout"].sink is not None

    def begin_step(self, position: int) -> None:
        """Record each log's size at the start of a step. In a replay, move from discarding to buffering to writing."""
        self._position, self._calls, has_news = position, 0, False
        for name, log in list(self._logs.items()):
            if log.sink is not None and log.position >= position:
                if log.position == position:
                    log.divert(is_held=True)
                continue
            if log.sink is not None:
                self._release(log)
            if not log.is_stream and not log.open_files():
                del self._logs[name]
                continue
            if log.stream is not None and (log.was_opened or log.position == _BEFORE_TRAINING):
                log.path, log.was_opened = log.stream.path, True
            log.measure(position)
            log.is_stream = has_news = True
        if has_news:
            self._write_record()

    def release(self) -> None:
        """Append the buffered lines that the logs lack and end the redirection, because the script has exited."""
        for log in self._logs.values():
            if log.sink is not None and log.position != END and not log.is_replaced:
                self._release(log)

    def note_end(self, position: int) -> None:
        """Record that the script has run to its end, so that a resume overwrites none of its files."""
        if self.is_followed:
            self.ended_at = position
            self._write_record()

    def note_own_stop(self, weights: str) -> None:
        """Record the fingerprint of the weights with which the script exited after handling a shutdown signal."""
        if self.is_followed:
            self.stopped_with = weights
            self._write_record()

    def _release(self, log: _Log) -> None:
        is_in_step = log.is_held and self._position != _BEFORE_TRAINING
        pieces = [_read_from(*start) for start in ((log.path, log.size), *log.further) if is_in_step]
        written = b"".join(piece if log.stream is None else piece[: piece.rfind(b"\n") + 1] for piece in pieces)
        if log.stream is not None:
            if is_in_step:  # this process may end before the next step
                log.further.append((log.stream.path, os.fstat(log.stream.real).st_size))
                self._write_record()
            if log.stream.fileno() == 2:
                os.write(log.stream.real, f"\n{CONTINUES}\n".encode())
        log.release(lambda held: _missing_lines(held, written, self._is_shared(log)))

    def _is_shared(self, log: _Log) -> bool:
        others = (path for path in self._folder.glob("logs-*.json") if path != self._path_of_record(self._rank))
        return any(log.path == entry[0] for path in others for entry in _read_record(path).get("logs", {}).values())

    # ---- loggers that write no file of their own

    def is_new_call(self) -> bool:
        """Count a logger call, and return whether it is new, meaning that no earlier process of this rank made it."""
        self._calls += 1
        if (self._position, self._calls) <= self._last_call:
            return False
        self._last_call = self._position, self._calls
        self._write_record()
        return True

    def time_of_first_start(self) -> float:
        """Return the start time of this rank's first process. Older files belong to other runs."""
        return float(self._remembered["began_at"])

    def remember(self, kind: str, make: Callable[[], Any]) -> tuple[Any, bool]:
        """Return a value that persists across restarts, such as a run ID, and whether an earlier process created it.

        Values are matched by `kind` and call order. If none is stored, `make()` creates it.
        """
        self._counts[kind] += 1
        name = f"remembered-{self._rank}-{kind}-{self._counts[kind]}"
        # If this rank previously ran on another host, only the board has the value.
        if name not in self._remembered and (record := self._board.get(name)):
            self._remembered[name] = json.loads(record)
        is_known = name in self._remembered
        if not is_known:
            self._remembered[name] = make()
            self._write_record()
        self._board.put(name, json.dumps(self._remembered[name]).encode())
        return self._remembered[name], is_known

    # ---- the JSON record for this rank's next process

    def _path_of_record(self, rank: int) -> Path:
        return self._folder / f"logs-{rank}.json"

    def _write_record(self) -> None:
        """Store the log sizes and remembered values in a single write, so that a kill cannot leave half a record."""
        streams = ((name, one) for name, one in self._logs.items() if one.is_stream)
        logs = {name: (one.path, one.position, one.size, *one.further) for name, one in streams}
        facts = {"last_call": self._last_call, "remembered": self._remembered, "ended_at": self.ended_at}
        text = json.dumps({"logs": logs, "stopped_with": self.stopped_with, **facts}).encode()
        with contextlib.suppress(OSError):  # the job continues on a full disk
            if self._record is None:
                make_private_dir(self._folder)
                self._record = os.open(self._path_of_record(self._rank), os.O_WRONLY | os.O_CREAT, 0o600)
                self._record_bytes = os.fstat(self._record).st_size
            self._record_bytes = os.pwrite(self._record, text.ljust(self._record_bytes), 0)


def _read_record(path: Path) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError):  # the file is missing, or a machine crash has corrupted it
        return dict(json.loads(path.read_bytes()))
    return {}


def _read_from(path: str, start: int) -> bytes:
    with contextlib.suppress(OSError), io.FileIO(path) as file:
        file.seek(start)
        return file.readall() if stat.S_ISREG(os.fstat(file.fileno()).st_mode) else b""
    return b""


def _missing_lines(held: bytes, written: bytes, is_shared: bool) -> bytes:
    """Return the lines of `held` that are not in `written`, whose last line may be incomplete.

    Numbers are ignored in the comparison, because timings differ after a restart. In a file that several ranks share,
    only timestamps are ignored, because the other numbers tell which rank wrote a line.
    """
    varying = _TIMES if is_shared else _NUMBERS
    *lines, torn = written.split(b"\n")
    known = Counter(varying.sub(b"", line) for line in lines)
    kept = []
    for line in io.BytesIO(held):
        if known[shape := varying.sub(b"", line.removesuffix(b"\n"))] > 0 and line.endswith(b"\n"):
            known[shape] -= 1
        else:
            kept.append(line)
    rest = b"".join(kept)
    return rest[len(torn) :] if varying.sub(b"", rest[: len(torn)]) == varying.sub(b"", torn) else rest
