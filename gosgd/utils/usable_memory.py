"""Host memory limits, memory usage and OOM kill counts, read from /proc and cgroups."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

_CGROUP_ROOT, _PROC_CGROUP_FILE = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


def available_memory() -> int:
    """Return the physical memory in bytes, capped by the cgroup limit of the container, SLURM job or service."""
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limits = [
        file.read_text().strip()
        for file in cgroup_files("memory", "memory.max", "memory.limit_in_bytes")
        if file.is_file()
    ]
    return min([physical, *(int(limit) for limit in limits if limit.isdecimal())])


def free_memory() -> int:
    """Return how many bytes can still be allocated, respecting cgroup limits. The page cache counts as free."""
    free = [1024 * _read_counters(Path("/proc/meminfo"))["MemAvailable:"]]
    for file in cgroup_files("memory", "memory.max", "memory.limit_in_bytes"):
        if file.is_file() and (limit := file.read_text().strip()).isdecimal():
            used = _read_counters(file.with_name("memory.stat"))
            free.append(int(limit) - sum(used.get(name, 0) for name in ("anon", "shmem", "total_rss", "total_shmem")))
    return min(free)


def peak_memory() -> int:
    """Return the peak resident set size of this process in bytes."""
    return _proc_status_bytes("VmHWM")


def allocated_memory() -> int:
    """Return the resident anonymous memory of this process in bytes, which excludes shared file mappings."""
    return _proc_status_bytes("RssAnon")


def _proc_status_bytes(name: str) -> int:
    _, key, rest = Path("/proc/self/status").read_text().partition(f"{name}:")
    return 1024 * int(rest.split()[0]) if key else 0


def _read_counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}


def out_of_memory_kills() -> int:
    """Return the number of OOM kills in this process's cgroup, or 0 if the counter is not readable."""
    for file in cgroup_files("memory", "memory.events", "memory.oom_control"):
        with contextlib.suppress(OSError):
            return int(dict(line.split() for line in file.read_text().splitlines()).get("oom_kill", 0))
    return 0


def cgroup_files(controller: str, v2_name: str, v1_name: str) -> Iterator[Path]:
    """Yield the path of a controller's file in this process's cgroup and in each ancestor, innermost first."""
    try:
        lines = _PROC_CGROUP_FILE.read_text().splitlines()
    except OSError:
        lines = ["0::/"]
    for _, controllers, group in (line.split(":", 2) for line in lines):
        if not controllers or controller in controllers.split(","):
            base, name = (_CGROUP_ROOT / controller, v1_name) if controllers else (_CGROUP_ROOT, v2_name)
            cgroup_dir = base / group.lstrip("/")  # may not exist in containers that expose only the root cgroup
            yield from (folder / name for folder in (cgroup_dir, *cgroup_dir.parents) if folder.is_relative_to(base))
