"""Checks of `gosgd doctor`: versions, machine, devices, shared memory and an exchange between two processes."""

from __future__ import annotations

import contextlib
import getpass
import importlib.metadata
import os
import platform
import resource
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from packaging.requirements import Requirement

from gosgd import __version__
from gosgd.gossip.communication.membership.memory_fence import load as load_fence
from gosgd.gossip.communication.membership.shm_directory import PREFIX, in_use, root
from gosgd.gossip.communication.transports.remote.nixl import rdma
from gosgd.launch.tools.doctor import exchange_test
from gosgd.utils.byte_sizes import size
from gosgd.utils.installed_packages import installed_version
from gosgd.utils.usable_memory import available_memory
from gosgd.utils.usable_processors import usable_processors

_EXTRAS = ("scikit-learn", "matplotlib", "pillow", "scipy", "nixl")
_SMALL = 64 * 2**20
"""Default size of /dev/shm in Docker."""
_FIRST_USER = 1000
"""Lower user ids belong to root and to services, whose files systemd keeps."""
_SYSTEMD_S = 5.0
_SETTINGS = (
    "OMP_NUM_THREADS",
    "CUDA_VISIBLE_DEVICES",
    "PYTORCH_CUDA_ALLOC_CONF",
    "GOSGD_SHM_DIR",
    "GLOO_SOCKET_IFNAME",
    "NCCL_SOCKET_IFNAME",
    "NCCL_DEBUG",
    "NCCL_P2P_DISABLE",
    "NCCL_IB_DISABLE",
    "UCX_NET_DEVICES",
    "UCX_TLS",
)
"""Reported environment variables; none contains a secret."""


class CheckResult(NamedTuple):
    """Result of one check.

    Attributes:
        name: what was checked.
        value: what was found.
        broken: whether jobs fail or are slow because of it.
        advice: how to fix it, if known.
    """

    name: str
    value: str
    broken: bool = False
    advice: str = ""


def check_everything(timeout_s: float) -> dict[str, list[CheckResult]]:
    """All findings by section.

    Args:
        timeout_s: of each part of the exchange between two processes.
    """
    sections: dict[str, Callable[[], Iterator[CheckResult]]] = {
        "versions": versions,
        "machine": machine,
        "devices": devices,
        "shared memory": shared_memory,
        "two processes": lambda: exchange(timeout_s),
    }
    findings: dict[str, list[CheckResult]] = {}
    for section, check in sections.items():
        findings[section] = []
        try:
            findings[section].extend(check())
        except Exception as error:  # such as a broken driver
            reason = str(error).partition("\n")[0]
            findings[section].append(CheckResult("the rest", f"not checked: {type(error).__name__}: {reason}", True))
    return findings


def versions() -> Iterator[CheckResult]:
    """Versions of Python, of the required packages and of the optional ones."""
    yield CheckResult("gosgd", __version__)
    yield CheckResult("python", f"{platform.python_version()} ({platform.python_implementation()})")
    for line in importlib.metadata.requires("gosgd") or []:
        wanted = Requirement(line)
        if wanted.marker is None or wanted.marker.evaluate({"extra": ""}):
            yield _version(wanted)
    for name in _EXTRAS:
        found = installed_version(name)
        yield CheckResult(name, found or "not installed (optional)")


def _version(wanted: Requirement) -> CheckResult:
    found = installed_version(wanted.name)
    if found is None:
        return CheckResult(wanted.name, "not installed", True, f"pip install '{wanted}'")
    if not wanted.specifier.contains(found, prereleases=True):
        return CheckResult(wanted.name, f"{found}, expected {wanted.specifier}", True, f"pip install '{wanted}'")
    return CheckResult(wanted.name, found)


def machine() -> Iterator[CheckResult]:
    """Operating system, processors, memory and limits."""
    yield CheckResult("system", platform.platform())
    yield CheckResult("processors", f"{os.cpu_count()}, {usable_processors()} of them for this process")
    yield CheckResult("memory", size(available_memory()))
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield CheckResult("open files", f"up to {files:,} a process")
    try:
        load_fence()
        yield CheckResult("memory fence", f"{platform.machine()}: in order")
    except ValueError as error:
        yield CheckResult("memory fence", str(error), True, "install libatomic1 (Debian) or libatomic (Fedora)")
    settings = [f"{name}={os.environ[name]}" for name in _SETTINGS if name in os.environ]
    settings += ["GOSGD_SECRET is set"] if "GOSGD_SECRET" in os.environ else []
    yield CheckResult("settings", ", ".join(settings) or "none in the environment")


def devices() -> Iterator[CheckResult]:
    """Accelerators, access to each other's memory, and communication libraries."""
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if torch.version.cuda is None:
        yield CheckResult("CUDA", "not in this build of torch: workers train on the CPU")
    elif not count:
        hidden = Path("/proc/driver/nvidia/version").exists() and os.environ.get("CUDA_VISIBLE_DEVICES") != ""
        advice = "a driver is installed: is it too old for this torch, or has the container no access to the device?"
        yield CheckResult("CUDA", f"{torch.version.cuda}, no device found", hidden, advice if hidden else "")
    else:
        yield CheckResult("CUDA", f"{torch.version.cuda}, {count} device{'s' * (count > 1)}")
    for index in range(count):
        about = torch.cuda.get_device_properties(index)
        free, total = torch.cuda.mem_get_info(index)
        shown = f"{about.name}, capability {about.major}.{about.minor}, {size(free)} of {size(total)} free"
        yield CheckResult(f"device {index}", shown)
    if count > 1:
        apart = [
            f"{one}-{other}"
            for one in range(count)
            for other in range(count)
            if one != other and not torch.cuda.can_device_access_peer(one, other)
        ]
        yield CheckResult("peer access", f"not between {', '.join(apart)}" if apart else "between all devices")
    gloo = dist.is_available() and dist.is_gloo_available()
    yield CheckResult("gloo", "in this build of torch" if gloo else "not in this build of torch", not gloo)
    if dist.is_nccl_available():
        version = torch.cuda.nccl.version()  # type: ignore[no-untyped-call]
        yield CheckResult("NCCL", ".".join(map(str, version)))
    else:
        yield CheckResult("NCCL", "not in this build of torch", count > 0, "install torch for CUDA" * (count > 0))
    yield _between_hosts()


def _between_hosts() -> CheckResult:
    """Whether messages between hosts can use RDMA, which requires locked memory."""
    if not rdma():
        return CheckResult("RDMA", "no device is up: messages between hosts go over TCP")
    most, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if most == resource.RLIM_INFINITY:
        return CheckResult("RDMA", "a device is up")
    return CheckResult("RDMA", f"a device is up, but only {size(most)} can be locked", True, "ulimit -l unlimited")


def shared_memory() -> Iterator[CheckResult]:
    """The directory for memory that the workers of a host share, and its free space."""
    where = root()
    kind = _file_system(where)
    if not where.is_dir() or not os.access(where, os.W_OK | os.X_OK):
        advice = "set GOSGD_SHM_DIR to a writable directory in memory"
        yield CheckResult("where", f"{where}: not a writable directory", True, advice)
        return
    yield CheckResult("where", f"{where} ({kind})")
    usage = shutil.disk_usage(where)
    few = usage.total <= _SMALL
    advice = "docker run --shm-size=SIZE; a job that needs more reports the required SIZE" if few else ""
    yield CheckResult("size", f"{size(usage.free)} of {size(usage.total)} free", False, advice)
    if kind not in ("tmpfs", "ramfs", "hugetlbfs", "unknown"):
        advice = "set GOSGD_SHM_DIR to a directory in memory (tmpfs): messages are written to a disk"
        yield CheckResult("kind", f"{kind} is not a file system in memory", False, advice)
    if _removed_at_logout(where):
        advice = "loginctl enable-linger, or RemoveIPC=no in /etc/systemd/logind.conf"
        yield CheckResult(
            "logout", "systemd deletes the files of running jobs when your last login here ends", False, advice
        )
    mine = [path for path in where.glob(f"{PREFIX}*") if path.is_dir() and path.stat().st_uid == os.getuid()]
    running = sum(map(in_use, mine))
    yield CheckResult("jobs", f"{running} running, {len(mine) - running} left by killed processes")


def _removed_at_logout(where: Path) -> bool:
    """Whether systemd deletes this user's files in shared memory at the end of the last login session."""
    if where != Path("/dev/shm") or os.getuid() < _FIRST_USER:
        return False
    manager = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
    # No systemd, or a container's user without a name.
    with contextlib.suppress(KeyError, OSError, subprocess.SubprocessError):
        if Path(f"/var/lib/systemd/linger/{getpass.getuser()}").exists():
            return False
        command = ["busctl", "get-property", *manager, "RemoveIPC"]
        answer = subprocess.run(command, capture_output=True, text=True, timeout=_SYSTEMD_S)
        return answer.stdout.strip() == "b true"
    return False


def _file_system(where: Path) -> str:
    """The kind of file system of a folder."""
    try:
        mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()]
    except OSError:
        return "unknown"
    path = where.resolve()
    over = [(len(point), kind) for point, kind in mounts if path == Path(point) or Path(point) in path.parents]
    return max(over)[1] if over else "unknown"


def exchange(timeout_s: float) -> Iterator[CheckResult]:
    """Whether two processes can exchange weights."""
    for part, result, failed in exchange_test.run(timeout_s):
        yield CheckResult(part, result, failed, exchange_test.ADVICE[part] if failed else "")
