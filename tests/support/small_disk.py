"""A small file system for tests of a full disk. Mounting it needs root; otherwise the test is skipped."""

import contextlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest


@contextlib.contextmanager
def disk(kibibytes: int) -> Iterator[Path]:
    """Create an empty folder with limited space."""
    with tempfile.TemporaryDirectory() as folder:
        command = ["mount", "-t", "tmpfs", "-o", f"size={kibibytes}k", "tmpfs", folder]
        mounted = shutil.which("mount") and subprocess.run(command, capture_output=True, check=False)
        if not mounted or mounted.returncode:
            pytest.skip("mounting a small file system takes root")
        try:
            yield Path(folder)
        finally:
            subprocess.run(["umount", folder], check=True)
