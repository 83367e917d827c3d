"""Runs the `gosgd.train` launcher in a subprocess, forwards its output, and stops it on KeyboardInterrupt.

A subprocess is needed because launching installs signal handlers, forks and reseeds RNGs, which would upset a notebook.
"""

import codecs
import contextlib
import fcntl
import os
import selectors
import shutil
import struct
import subprocess
import sys
import termios
import tty
from pathlib import Path
from typing import TextIO

from gosgd.launch.process_setup import python_path_env
from gosgd.launch.python_api import launcher_main

_POLL_INTERVAL_S = 0.1


def run_launcher(folder: Path) -> int:
    """Run the job described in `folder` in a subprocess, and return its exit code. Ctrl-C stops the subprocess too."""
    with contextlib.ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        shows_bar = "ipykernel" in sys.modules or (sys.stderr is not None and sys.stderr.isatty())
        stderr = _register_forwarding(sys.stderr, _open_terminal() if shows_bar else os.pipe(), selector, stack)
        stdout = _register_forwarding(sys.stdout, os.pipe(), selector, stack)
        process = subprocess.Popen(
            [sys.executable, "-m", launcher_main.__name__, str(folder)],
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            env=os.environ | python_path_env() | {launcher_main.CALLER_PID_ENV: str(os.getpid())},
            start_new_session=True,  # so that Ctrl-C reaches the launcher only once, forwarded by this process
        )
        try:
            _forward_output(process, selector)
        finally:
            while process.poll() is None:
                with contextlib.suppress(KeyboardInterrupt):  # another Ctrl-C resends SIGTERM, which kills the workers
                    process.terminate()
                    _forward_output(process, selector)
        return process.returncode


def translate_cli_flags(text: str) -> str:
    """Replace CLI flags in a message with the equivalent keyword arguments of `gosgd.train`, for Python callers."""
    return text.replace("--resume auto", 'resume="auto"')


def _open_terminal() -> tuple[int, int]:
    """Open a pseudo-terminal for the launcher's progress bar, and return its (read, write) descriptors."""
    read_fd, write_fd = os.openpty()
    tty.setraw(write_fd)
    columns, lines = shutil.get_terminal_size()
    fcntl.ioctl(write_fd, termios.TIOCSWINSZ, struct.pack("4H", lines, columns, 0, 0))
    return read_fd, write_fd


def _register_forwarding(
    stream: TextIO, descriptors: tuple[int, int], selector: selectors.BaseSelector, stack: contextlib.ExitStack
) -> int:
    """Forward a pipe to `stream` and return its write end. A subprocess cannot write to notebook streams directly."""
    read_fd, write_fd = descriptors
    stack.callback(os.close, read_fd)
    stack.callback(os.close, write_fd)
    selector.register(read_fd, selectors.EVENT_READ, (stream, codecs.getincrementaldecoder("utf-8")("replace")))
    return write_fd


def _forward_output(process: subprocess.Popen[bytes], selector: selectors.BaseSelector) -> None:
    """Forward the launcher's output until it exits."""
    while True:
        has_ended = process.poll() is not None
        events = selector.select(0 if has_ended else _POLL_INTERVAL_S)
        if has_ended and not events:
            return
        for key, _ in sorted(events, key=lambda event: event[0].fd):  # stderr first, so the results table prints last
            stream, decoder = key.data
            text = decoder.decode(os.read(key.fd, 1 << 16))
            with contextlib.suppress(OSError, ValueError):  # a closed terminal does not end the training
                print(translate_cli_flags(text), end="", file=stream, flush=True)
