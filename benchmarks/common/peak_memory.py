"""The peak of this process's resident memory, as Linux reports it."""

import re
from pathlib import Path


def reset() -> int:
    """Forget the peak so far, and return the bytes that are resident now."""
    Path("/proc/self/clear_refs").write_text("5")
    return _status("VmRSS")


def peak() -> int:
    """Return the most bytes that were resident since `reset`."""
    return _status("VmHWM")


def mapped(name: str) -> int:
    """Return the resident bytes of the mapped files whose path contains `name`."""
    sizes = re.findall(rf"{re.escape(name)}.*?^Rss: +(\d+)", Path("/proc/self/smaps").read_text(), re.M | re.S)
    return sum(map(int, sizes)) * 1024


def _status(name: str) -> int:
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return int(status[name].split()[0]) * 1024
