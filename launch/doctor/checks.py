"""Checks of `gosgd doctor`: versions, machine, devices, shared memory, and short tests in two processes."""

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
from gosgd.gossip.communication.membership.shm_directory import DIRECTORY_PREFIX, in_use, root
from gosgd.gossip.communication.transports.remote.nixl import has_rdma
from gosgd.launch.doctor import exchange_test
from gosgd.utils.byte_sizes import size
from gosgd.utils.installed_packages import installed_version, untested_torch_notice
from gosgd.utils.usable_memory import available_memory
from gosgd.utils.usable_processors import usable_processors

_OPTIONAL_PACKAGES = ("scikit-learn", "matplotlib", "pillow", "scipy", "nixl")
_DOCKER_DEFAULT_SHM_BYTES = 64 * 2**20
_MIN_REGULAR_UID = 1000
"""Lower UIDs belong to root and system services, whose shared memory systemd does not delete at logout."""
_BUSCTL_TIMEOUT_S = 5.0
_TCP_SETTINGS = Path("/proc/sys/net/ipv4")
_REPORTED_ENV_VARS = (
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
"""Environment variables to include in the report. None of them holds a secret."""


class CheckResult(NamedTuple):
    """Result of one diagnostic check. `broken` marks a problem that makes jobs fail or run slowly."""

    name: str
    value: str
    broken: bool = False
    advice: str = ""


def check_everything(timeout_s: float) -> dict[str, list[CheckResult]]:
    """Run all checks and return the results by section. `timeout_s` applies to each test with two processes."""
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
        except Exception as error:  # a check that crashes, for example on a broken driver, must not stop the rest
            reason = str(error).partition("\n")[0]
            findings[section].append(CheckResult("the rest", f"not checked: {type(error).__name__}: {reason}", True))
    return findings


def versions() -> Iterator[CheckResult]:
    """Report the versions of Python and of the required and optional packages."""
    yield CheckResult("gosgd", __version__)
    yield CheckResult("python", f"{platform.python_version()} ({platform.python_implementation()})")
    for line in importlib.metadata.requires("gosgd") or []:
        requirement = Requirement(line)
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            yield _check_version(requirement)
    for name in _OPTIONAL_PACKAGES:
        version = installed_version(name)
        yield CheckResult(name, version or "not installed (optional)")


def _check_version(required: Requirement) -> CheckResult:
    version = installed_version(required.name)
    if version is None:
        return CheckResult(required.name, "not installed", True, f"pip install '{required}'")
    if not required.specifier.contains(version, prereleases=True):
        return CheckResult(
            required.name, f"{version}, expected {required.specifier}", True, f"pip install '{required}'"
        )
    return CheckResult(required.name, version, False, untested_torch_notice() if required.name == "torch" else "")


def machine() -> Iterator[CheckResult]:
    """Report the operating system, CPUs, memory and resource limits."""
    yield CheckResult("system", platform.platform())
    yield CheckResult("processors", f"{os.cpu_count()}, {usable_processors()} of them for this process")
    yield CheckResult("memory", size(available_memory()))
    max_open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield CheckResult("open files", f"up to {max_open_files:,} a process")
    try:
        load_fence()
        yield CheckResult("memory fence", f"{platform.machine()}: in order")
    except ValueError as error:
        yield CheckResult("memory fence", str(error), True, "install libatomic1 (Debian) or libatomic (Fedora)")
    env_settings = [f"{name}={os.environ[name]}" for name in _REPORTED_ENV_VARS if name in os.environ]
    env_settings += ["GOSGD_SECRET is set"] if "GOSGD_SECRET" in os.environ else []
    yield CheckResult("settings", ", ".join(env_settings) or "none in the environment")


def devices() -> Iterator[CheckResult]:
    """Report the GPUs, their peer-to-peer access and the available communication backends."""
    num_gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if torch.version.cuda is None:
        yield CheckResult("CUDA", "not in this build of torch: workers train on the CPU")
    elif not num_gpus:
        has_driver = Path("/proc/driver/nvidia/version").exists() and os.environ.get("CUDA_VISIBLE_DEVICES") != ""
        advice = "a driver is installed: is it too old for this torch, or has the container no access to the device?"
        yield CheckResult("CUDA", f"{torch.version.cuda}, no device found", has_driver, advice if has_driver else "")
    else:
        yield CheckResult("CUDA", f"{torch.version.cuda}, {num_gpus} device{'s' * (num_gpus > 1)}")
    for index in range(num_gpus):
        props = torch.cuda.get_device_properties(index)
        free, total = torch.cuda.mem_get_info(index)
        description = f"{props.name}, capability {props.major}.{props.minor}, {size(free)} of {size(total)} free"
        yield CheckResult(f"device {index}", description)
    if num_gpus > 1:
        no_p2p_pairs = [
            f"{src}-{dst}"
            for src in range(num_gpus)
            for dst in range(num_gpus)
            if src != dst and not torch.cuda.can_device_access_peer(src, dst)
        ]
        yield CheckResult(
            "peer access", f"not between {', '.join(no_p2p_pairs)}" if no_p2p_pairs else "between all devices"
        )
    has_gloo = dist.is_available() and dist.is_gloo_available()
    yield CheckResult("gloo", "in this build of torch" if has_gloo else "not in this build of torch", not has_gloo)
    if dist.is_nccl_available():
        version = torch.cuda.nccl.version()  # type: ignore[no-untyped-call]
        yield CheckResult("NCCL", ".".join(map(str, version)))
    else:
        yield CheckResult("NCCL", "not in this build of torch", num_gpus > 0, "install torch for CUDA" * (num_gpus > 0))
    yield _check_rdma()
    yield _check_tcp()


def _check_rdma() -> CheckResult:
    """Check for an active RDMA device, and for the unlimited locked memory (`ulimit -l`) that RDMA needs."""
    if not has_rdma():
        return CheckResult("RDMA", "no device is up: messages between hosts go over TCP")
    memlock_limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if memlock_limit == resource.RLIM_INFINITY:
        return CheckResult("RDMA", "a device is up")
    return CheckResult(
        "RDMA", f"a device is up, but only {size(memlock_limit)} can be locked", True, "ulimit -l unlimited"
    )


def _check_tcp() -> CheckResult:
    """Check whether a connection loses its congestion window between two messages. BBR keeps it in any case."""
    try:
        algorithm = (_TCP_SETTINGS / "tcp_congestion_control").read_text().strip()
        restarts = (_TCP_SETTINGS / "tcp_slow_start_after_idle").read_text().strip() != "0"
    except OSError:
        return CheckResult("TCP", "its settings cannot be read")
    if not restarts or algorithm.startswith("bbr"):
        return CheckResult("TCP", algorithm)
    advice = "between distant hosts, messages arrive sooner with sysctl net.ipv4.tcp_slow_start_after_idle=0"
    return CheckResult("TCP", f"{algorithm}, with a slow start after each pause", False, advice)


def shared_memory() -> Iterator[CheckResult]:
    """Check the location, free space and file system of the shared-memory directory."""
    shm_root = root()
    fs_type = _file_system_type(shm_root)
    if not shm_root.is_dir() or not os.access(shm_root, os.W_OK | os.X_OK):
        advice = "set GOSGD_SHM_DIR to a writable directory in memory"
        yield CheckResult("where", f"{shm_root}: not a writable directory", True, advice)
        return
    yield CheckResult("where", f"{shm_root} ({fs_type})")
    usage = shutil.disk_usage(shm_root)
    is_small = usage.total <= _DOCKER_DEFAULT_SHM_BYTES
    advice = "docker run --shm-size=SIZE; a job that needs more reports the required SIZE" if is_small else ""
    yield CheckResult("size", f"{size(usage.free)} of {size(usage.total)} free", False, advice)
    if fs_type not in ("tmpfs", "ramfs", "hugetlbfs", "unknown"):
        advice = "set GOSGD_SHM_DIR to a directory in memory (tmpfs): messages are written to a disk"
        yield CheckResult("kind", f"{fs_type} is not a file system in memory", False, advice)
    if _removed_at_logout(shm_root):
        advice = "loginctl enable-linger, or RemoveIPC=no in /etc/systemd/logind.conf"
        yield CheckResult(
            "logout", "systemd deletes the files of running jobs when your last login here ends", False, advice
        )
    user_dirs = [
        path for path in shm_root.glob(f"{DIRECTORY_PREFIX}*") if path.is_dir() and path.stat().st_uid == os.getuid()
    ]
    num_running = sum(map(in_use, user_dirs))
    yield CheckResult("jobs", f"{num_running} running, {len(user_dirs) - num_running} left by killed processes")


def _removed_at_logout(shm_root: Path) -> bool:
    """Whether systemd deletes this user's files in shared memory at the end of the last login session."""
    if shm_root != Path("/dev/shm") or os.getuid() < _MIN_REGULAR_UID:
        return False
    logind_address = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
    # These errors occur without systemd, or in a container whose user has no passwd entry.
    with contextlib.suppress(KeyError, OSError, subprocess.SubprocessError):
        if Path(f"/var/lib/systemd/linger/{getpass.getuser()}").exists():
            return False
        command = ["busctl", "get-property", *logind_address, "RemoveIPC"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=_BUSCTL_TIMEOUT_S)
        return result.stdout.strip() == "b true"
    return False


def _file_system_type(shm_root: Path) -> str:
    """Return the type of the file system that contains a directory, such as `tmpfs`."""
    try:
        mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()]
    except OSError:
        return "unknown"
    path = shm_root.resolve()
    parent_mounts = [
        (len(mount), fs_type) for mount, fs_type in mounts if path == Path(mount) or Path(mount) in path.parents
    ]
    return max(parent_mounts)[1] if parent_mounts else "unknown"


def exchange(timeout_s: float) -> Iterator[CheckResult]:
    """Check that two processes can exchange weights and train."""
    for test_name, result, failed in exchange_test.run(timeout_s):
        yield CheckResult(test_name, result, failed, exchange_test.FAILURE_ADVICE[test_name] if failed else "")
