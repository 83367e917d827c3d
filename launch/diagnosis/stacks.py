"""Stacks of Python threads, from this process or from the text of `faulthandler`, and the user's line in them."""

from __future__ import annotations

import functools
import gc
import linecache
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from gosgd.configs.user_code_location import CodeOrigin, origin_of

_DUMPED_FRAME = re.compile(r'^  File "(.+)", line (\d+) in (.+)$', re.MULTILINE)
_DUMPED_THREAD = re.compile(r"^(?=Current thread |Thread |Stack )", re.MULTILINE)
_LONGEST_TEXT = 80
_ENTRIES = ("run_as_worker", "run_in_group")


class StackFrame(NamedTuple):
    """A line of code that is running."""

    file: str
    line: int
    function: str


Stack = tuple[StackFrame, ...]
"""The innermost frame comes last."""


class SourceLocation(NamedTuple):
    """A line for the user.

    Attributes:
        position: `file:line`.
        caller: the position of the user's line that has led here, if there is one.
    """

    position: str
    text: str
    caller: str = ""

    def __str__(self) -> str:
        caller = f" (called from {self.caller})" if self.caller else ""
        return f"{self.position}{caller}: {self.text}" if self.text else f"{self.position}{caller}"


def stack_of(frame: FrameType | None) -> Stack:
    """Return the stack that ends in a frame. Unlike the frames, it keeps no variable of the script alive."""
    frames = []
    while frame is not None:
        frames.append(StackFrame(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name))
        frame = frame.f_back
    return _of_worker(frames[::-1])


def current_stacks() -> dict[int, Stack]:
    """Return the stack of each thread of this process, by its identifier."""
    # CPython 3.11 can deadlock if it collects garbage in `_current_frames`.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        frames = sys._current_frames()
    finally:
        if was_enabled:
            gc.enable()
    return {thread: stack_of(frames.pop(thread)) for thread in list(frames)}  # it has this frame, and would be a cycle


def dumped_stacks(text: str) -> dict[str, Stack]:
    """Return the stacks that `faulthandler` has written, by their first lines. That of the main thread is the last."""
    stacks = {}
    for part in _DUMPED_THREAD.split(text):
        if frames := [StackFrame(file, int(line), function) for file, line, function in _DUMPED_FRAME.findall(part)]:
            stacks[part.partition("\n")[0]] = _of_worker(frames[::-1])
    return stacks


def _of_worker(frames: Sequence[StackFrame]) -> Stack:
    """Drop the frames that a worker has inherited from the launcher, of which it is a fork."""
    first = max((index for index, one in enumerate(frames) if one.function in _ENTRIES), default=0)
    return tuple(frames[first:])


def in_loader_process(stack: Stack) -> Stack:
    """Return the frames of a loader process without those that it has inherited; of another process, all."""
    first = next((index for index, one in enumerate(stack) if one.function == "_worker_loop"), 0)
    return stack[first:]


def format_stack(stack: Stack, folder: Path) -> str:
    """Return a stack in the form of a traceback."""
    return "".join(
        f'  File "{one.file}", line {one.line}, in {one.function}\n    {text_of(one, folder)}\n' for one in stack
    )


@functools.lru_cache(maxsize=1024)
def text_of(frame: StackFrame, folder: Path) -> str:
    """Return the source code of a frame. `folder` is the working directory in which the process has started."""
    return linecache.getline(str(folder / frame.file), frame.line).strip()


def place_in(stack: Stack, folder: Path) -> SourceLocation | None:
    """Return the innermost line of the user's code. Without one, a library other than torch or gosgd stands for it."""
    of_user = [one for one in stack if origin_of(one.file) is CodeOrigin.USER]
    of_libraries = [one for one in stack if origin_of(one.file) is CodeOrigin.LIBRARY and "/torch/" not in one.file]
    of_gosgd = [one for one in stack if origin_of(one.file) is CodeOrigin.GOSGD]
    frames = of_user[-2:] or of_libraries[-1:] or of_gosgd[-1:]
    if not frames:
        return None
    text = text_of(frames[-1], folder)
    if len(text) > _LONGEST_TEXT:
        text = f"{text[: _LONGEST_TEXT - 3]}..."
    position, caller = _position(frames[-1], folder), _position(frames[0], folder)
    return SourceLocation(position, text, caller if caller != position else "")


def _position(frame: StackFrame, folder: Path) -> str:
    path = folder / frame.file
    is_near = path.is_relative_to(folder) and origin_of(frame.file) is CodeOrigin.USER
    return f"{path.relative_to(folder) if is_near else Path(*path.parts[-2:])}:{frame.line}"


def usual_stack(samples: Sequence[Stack]) -> Stack:
    """Return the outer frames that most samples of a running thread share, and the most frequent frame below them."""
    usual: list[StackFrame] = []
    remaining = list(samples)
    while 2 * len(remaining) > len(samples):
        depth = len(usual)
        frames = [one[depth] for one in remaining if len(one) > depth]
        if not frames:
            break
        usual.append(max(frames, key=frames.count))
        remaining = [one for one in remaining if one[depth : depth + 1] == (usual[-1],)]
    return tuple(usual)
