"""Folders that one test process fills and all parallel test processes share."""

import fcntl
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest


def filled_once(factory: pytest.TempPathFactory, name: str, fill: Callable[[Path], object]) -> Path:
    """Return this test session's shared folder called `name`. The first caller fills it while other callers wait."""
    own = factory.getbasetemp()
    folder = Path(os.environ.get("GOSGD_TEST_SHARED_DIR", own)) / name
    with folder.with_name(f"{name}.lock").open("a+") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        if not lock.seek(0, os.SEEK_END):
            shutil.rmtree(folder, ignore_errors=True)  # remove what a failed earlier caller left behind
            folder.mkdir()
            fill(folder)
            lock.write("filled")
    return folder
