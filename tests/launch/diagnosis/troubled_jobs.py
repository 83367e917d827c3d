"""Helpers that run troubled.py under a supervisor with short timeouts, and read the supervisor's output."""

import contextlib
import os
import re
import shutil
from pathlib import Path

from support.commands import Command, environment, gosgd
from support.remote_objects import until

SCRIPT = Path(__file__).with_name("troubled.py")


def line(mark):
    """Return `file:line` for the line of troubled.py that ends with the comment `mark`."""
    lines = SCRIPT.read_text().splitlines()
    (number,) = [number for number, text in enumerate(lines, 1) if text.endswith(f"  # {mark}")]
    return f"troubled.py:{number}"


class Job:
    """A running launcher process and its working directory."""

    def __init__(self, folder, command):
        self.folder, self.command, self.run = folder, command, folder / "run"

    @property
    def output(self):
        return self.command.output(1)

    def says(self, text):
        """Wait until the output contains `text`, in which `*` matches anything within a line."""
        pattern = re.compile(".*".join(map(re.escape, text.split("*"))))
        until(lambda: pattern.search(self.output) or self.command.poll() is not None)
        assert pattern.search(self.output), self.output

    def release(self, name):
        """Unblock the rank that is waiting to open the FIFO `name`."""
        until((self.folder / name).exists)
        os.close(os.open(self.folder / name, os.O_WRONLY))

    def ends(self, code):
        assert self.command.wait() == code, self.output


@contextlib.contextmanager
def launched(folder, *words, program=gosgd, **variables):
    shutil.copy(SCRIPT, folder)
    with Command(folder, words, environment() | {"GOSGD_HANG_S": "1.5", **variables}, program) as command:
        try:
            yield Job(folder, command)
        finally:
            command.terminate()


def troubled(folder, troubles, *options, **variables):
    words = ["run", "--workers=2", "--run-dir=run", "--grace=2", *options, "troubled.py", *troubles.split()]
    return launched(folder, *words, **variables)
