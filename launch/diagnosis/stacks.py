"""Captures Python stacks, parses `faulthandler` dumps, and finds the user's source line in a stack."""

import functools
import linecache
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from gosgd.configs.user_code_location import CodeOrigin, code_origin

_FRAME_REGEX = re.compile(r'^  File "(.+)", line (\d+) in (.+)$', re.MULTILINE)
_THREAD_HEADER_REGEX = re.compile(r"^(?=Current thread |Thread |Stack )", re.MULTILINE)
_MAX_SOURCE_LENGTH = 80
_WORKER_ENTRY_POINTS = ("run_as_worker", "run_in_group")


class StackFrame(NamedTuple):
    file: str
    line: int
    function: str


Stack = tuple[StackFrame, ...]  # a call stack, innermost frame last


class SourceLocation(NamedTuple):
    """A source line to show in a diagnostic message."""

    position: str  # `file:line`
    text: str  # the source code on that line
    caller: str = ""  # `file:line` of the calling user code, if any

    def __str__(self) -> str:
        caller = f" (called from {self.caller})" if self.caller else ""
        return f"{self.position}{caller}: {self.text}" if self.text else f"{self.position}{caller}"


def capture_stack(frame: FrameType | None) -> Stack:
    """Return the stack that ends at `frame`. Unlike frame objects, the result keeps no local variables alive."""
    frames = []
    while frame is not None:
        frames.append(StackFrame(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name))
        frame = frame.f_back
    return _strip_launcher_frames(frames[::-1])


def current_stacks() -> dict[int, Stack]:
    """Return the stacks of all threads in this process, keyed by thread ID."""
    frames = sys._current_frames()
    return {thread: capture_stack(frames.pop(thread)) for thread in list(frames)}  # pop to avoid a reference cycle


def parse_stack_dump(text: str) -> dict[str, Stack]:
    """Parse a `faulthandler` dump into stacks keyed by thread header. The main thread comes last."""
    stacks = {}
    for section in _THREAD_HEADER_REGEX.split(text):
        if frames := [StackFrame(file, int(line), function) for file, line, function in _FRAME_REGEX.findall(section)]:
            stacks[section.partition("\n")[0]] = _strip_launcher_frames(frames[::-1])
    return stacks


def _strip_launcher_frames(frames: Sequence[StackFrame]) -> Stack:
    """Drop the outer frames that a forked worker inherits from the launcher."""
    start = max((index for index, frame in enumerate(frames) if frame.function in _WORKER_ENTRY_POINTS), default=0)
    return tuple(frames[start:])


def strip_loader_parent_frames(stack: Stack) -> Stack:
    """Drop the frames that a DataLoader worker inherits from its parent. Other stacks are returned unchanged."""
    start = next((index for index, frame in enumerate(stack) if frame.function == "_worker_loop"), 0)
    return stack[start:]


def format_stack(stack: Stack, folder: Path) -> str:
    return "".join(
        f'  File "{frame.file}", line {frame.line}, in {frame.function}\n    {source_line(frame, folder)}\n'
        for frame in stack
    )


@functools.lru_cache(maxsize=1024)
def source_line(frame: StackFrame, folder: Path) -> str:
    """Return a frame's source line. Relative file names are resolved against `folder`."""
    return linecache.getline(str(folder / frame.file), frame.line).strip()


def find_user_location(stack: Stack, folder: Path) -> SourceLocation | None:
    """Return the innermost line of user code, falling back to a library other than torch, and then to gosgd."""
    user_frames = [frame for frame in stack if code_origin(frame.file) is CodeOrigin.USER]
    library_frames = [
        frame for frame in stack if code_origin(frame.file) is CodeOrigin.LIBRARY and "/torch/" not in frame.file
    ]
    gosgd_frames = [frame for frame in stack if code_origin(frame.file) is CodeOrigin.GOSGD]
    frames = user_frames[-2:] or library_frames[-1:] or gosgd_frames[-1:]
    if not frames:
        return None
    source_text = source_line(frames[-1], folder)
    if len(source_text) > _MAX_SOURCE_LENGTH:
        source_text = f"{source_text[: _MAX_SOURCE_LENGTH - 3]}..."
    position, caller = _format_location(frames[-1], folder), _format_location(frames[0], folder)
    return SourceLocation(position, source_text, caller if caller != position else "")


def _format_location(frame: StackFrame, cwd: Path) -> str:
    path = cwd / frame.file
    is_project_file = path.is_relative_to(cwd) and code_origin(frame.file) is CodeOrigin.USER
    return f"{path.relative_to(cwd) if is_project_file else Path(*path.parts[-2:])}:{frame.line}"


def typical_stack(samples: Sequence[Stack]) -> Stack:
    """Return the call path on which a thread spends most of its time, given several samples of its stack."""
    common_frames: list[StackFrame] = []
    matching_stacks = list(samples)
    while 2 * len(matching_stacks) > len(samples):
        depth = len(common_frames)
        frames = [sample[depth] for sample in matching_stacks if len(sample) > depth]
        if not frames:
            break
        common_frames.append(max(frames, key=frames.count))
        matching_stacks = [sample for sample in matching_stacks if sample[depth : depth + 1] == (common_frames[-1],)]
    return tuple(common_frames)
